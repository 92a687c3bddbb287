//! The page in a real browser. With `UPDATE_SCREENSHOT=1`, the test also draws the picture of the
//! README.

use std::io::{BufRead, BufReader};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Duration;

use redlock_tests::{HANG, Optional, clean_command, eventually, needs};
use serde_json::{Value, json};
use tempfile::TempDir;
use thirtyfour::ChromeCapabilities;
use thirtyfour::common::capabilities::chromium::ChromiumLikeCapabilities;
use thirtyfour::prelude::*;
use tokio::time::timeout;

use crate::support::{Database, Provider, Service, command, with_provider};

/// A shell that starts chromedriver on a free port and kills it when standard input ends, also
/// after a panic. Chromium ends with chromedriver, because a pipe connects them. The shell closes
/// its own output, so that the output ends if chromedriver exits.
const SUPERVISOR: &str = r#"
trap : HUP INT TERM PIPE
chromedriver --port=0 </dev/null &
exec >&-
read -r _
kill -9 $!
"#;

/// The browser loads only the page, and calls no other site.
const ARGUMENTS: [&str; 9] = [
    "--headless",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-dev-shm-usage",
    "--disable-lcd-text",
    "--disable-sync",
    "--hide-scrollbars",
    "--no-first-run",
    "--remote-debugging-pipe",
];

/// Returns the words of code that stand on two lines or outside of their box, and a note if the
/// page is wider than the screen. A line of Rust may wrap between two names, and a command only at
/// a space.
const UNREADABLE_CODE: &str = r#"
const faults = document.documentElement.scrollWidth > screen.width ? ["the page is too wide"] : [];
for (const code of document.querySelectorAll("pre, code")) {
  const texts = document.createTreeWalker(code, NodeFilter.SHOW_TEXT);
  for (let text; (text = texts.nextNode()); ) {
    for (const word of text.data.matchAll(code.matches("pre") ? /\w+|\S/g : /\S+/g)) {
      const range = new Range();
      range.setStart(text, word.index);
      range.setEnd(text, word.index + word[0].length);
      const parts = [...range.getClientRects()];
      if (new Set(parts.map(({ top }) => top)).size > 1) faults.push(`broken: ${word[0]}`);
      if (parts.some(({ right }) => right > code.getBoundingClientRect().right + 1)) faults.push(`cut off: ${word[0]}`);
    }
  }
}
return faults;
"#;

const BURST: &str = "Pay 20 times at once";
const REFILL: &str = "Refill the account";
const INTERRUPT: &str = "Pay and lose the provider’s answers";

/// Starts chromedriver, and returns its supervisor and its URL, or `None` if it exits at once.
fn start_driver(profile: &Path) -> Option<(Child, String)> {
    let mut driver = clean_command("sh");
    driver.args(["-c", SUPERVISOR]).env("TMPDIR", profile);
    let mut driver = driver.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(driver.stdout.take().unwrap()).lines().map(Result::unwrap);
    let port = lines.find_map(|line| {
        let port = line.split_once("started successfully on port ")?.1;
        Some(port.trim_end_matches('.').to_owned())
    });
    let Some(port) = port else {
        driver.wait().unwrap();
        return None;
    };
    // chromedriver would fail to print if this end of the pipe were closed.
    std::thread::spawn(move || lines.count());
    Some((driver, format!("http://127.0.0.1:{port}")))
}

/// Starts a browser, and returns it with its supervisor and the folder of its profile.
async fn open(mut chromium: ChromeCapabilities) -> (WebDriver, Child, TempDir) {
    let profile = tempfile::tempdir().unwrap();
    // Even with `--port=0`, chromedriver may choose a port that is in use, and then exits.
    let started = (0..3).find_map(|_| start_driver(profile.path()));
    let (driver, driver_url) = started.expect("chromedriver starts");
    for argument in ARGUMENTS {
        chromium.add_arg(argument).unwrap();
    }
    // As root, Chromium starts only without its sandbox.
    if std::fs::metadata("/proc/self").is_ok_and(|process| process.uid() == 0) {
        chromium.add_arg("--no-sandbox").unwrap();
    }
    let client = reqwest::Client::builder().no_proxy().timeout(HANG).build().unwrap();
    let browser = WebDriver::builder(driver_url, chromium).client(client).connect();
    (browser.await.unwrap(), driver, profile)
}

fn with_screen(width: u32) -> ChromeCapabilities {
    with_screen_size(width, 640)
}

fn with_screen_size(width: u32, height: u32) -> ChromeCapabilities {
    let mut chromium = DesiredCapabilities::chrome();
    let screen = json!({ "deviceMetrics": { "width": width, "height": height, "touch": false } });
    chromium.add_experimental_option("mobileEmulation", screen).unwrap();
    chromium
}

/// Waits until an element of the page contains this text.
async fn see(browser: &WebDriver, id: &str, text: &str) {
    eventually(HANG, &format!("`{id}` contains `{text}`"), async || {
        let shown = browser.find(By::Id(id)).await.ok()?.text().await.ok()?;
        shown.contains(text).then_some(())
    })
    .await;
}

async fn press(browser: &WebDriver, label: &str) {
    let button = By::XPath(format!("//button[normalize-space()='{label}']"));
    eventually(HANG, &format!("the button `{label}` can be pressed"), async || {
        click(browser, button.clone()).await
    })
    .await;
}

async fn click(browser: &WebDriver, control: By) -> WebDriverResult<()> {
    let control = browser.find(control).await?;
    // On a phone, the bar of the locks covers the bottom of the screen.
    browser
        .execute("arguments[0].scrollIntoView({ block: 'nearest' })", [control.to_json()?])
        .await?;
    control.click().await
}

async fn enter_amount(browser: &WebDriver, amount: &str) {
    let field = browser.find(By::Id("amount")).await.unwrap();
    field.clear().await.unwrap();
    field.send_keys(amount).await.unwrap();
}

async fn choose_account(browser: &WebDriver, name: &str) {
    click(browser, By::XPath(format!("//option[.='{name}']"))).await.unwrap();
}

async fn evaluate(browser: &WebDriver, expression: &str) -> Value {
    browser.execute(format!("return {expression}"), []).await.unwrap().json().clone()
}

/// Presses a button of the first experiment, and returns the tone and the text of its result.
async fn pay(browser: &WebDriver, label: &str) -> (String, String) {
    press(browser, label).await;
    let result = eventually(HANG, &format!("`{label}` has a result"), async || {
        browser.find(By::Css("#payments li:first-child:has(strong)")).await
    })
    .await;
    let tone = result.class_name().await.unwrap().unwrap();
    (tone, result.text().await.unwrap())
}

/// Opens the page of a service whose accounts are full.
async fn visit(browser: &WebDriver, service: &Service) {
    browser.goto(&service.url).await.unwrap();
    see(browser, "balance", "alice has €1,000.00").await;
}

/// Presses a button until its result contains this text. On a busy machine, requests that are sent
/// together may not overlap.
async fn press_until(browser: &WebDriver, label: &str, id: &str, text: &str) {
    eventually(HANG, &format!("`{label}` shows `{text}`"), async || {
        press(browser, label).await;
        timeout(Duration::from_secs(6), see(browser, id, text)).await.is_ok()
    })
    .await;
}

async fn assert_readable_code(browser: &WebDriver) {
    assert_eq!(browser.execute(UNREADABLE_CODE, []).await.unwrap().json(), &json!([]));
}

async fn is_on_screen(browser: &WebDriver, element: &WebElement) -> bool {
    let script = "const { top, right, bottom } = arguments[0].getBoundingClientRect();
        return top >= 0 && right <= screen.width && bottom <= screen.height";
    browser.execute(script, [element.to_json().unwrap()]).await.unwrap().convert().unwrap()
}

async fn update_screenshot(browser: &WebDriver) {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/images/demo.png");
    press(browser, INTERRUPT).await;
    see(browser, "interruptions", "Charged once").await;
    press(browser, "Lose the data under a lock").await;
    see(browser, "losses", "One holder at a time.").await;
    // The picture ends below the result of the last part.
    let height = "document.activeElement.blur();
        $('pay-code').open = $('interrupt-code').open = false; scrollTo(0, 0);
        return Math.round($('losses').getBoundingClientRect().bottom) + 8 + outerHeight - innerHeight";
    let height = browser.execute(height, []).await.unwrap().convert().unwrap();
    browser.set_window_rect(0, 0, 1100, height).await.unwrap();
    browser.execute("scrollTo(0, 0)", []).await.unwrap();
    browser.screenshot(&file).await.unwrap();
    browser.execute("$('pay-code').open = true", []).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_page_shows_each_lock_with_its_code_and_the_double_charge_without_it() {
    needs(Optional::Chromium);
    let database = Database::sqlite();
    let mut command = command(&database);
    command.args(["--with-redis", "3"]).env("PAYMENTS_PROVIDER_DELAY", "500ms");
    let service = Service::start(&mut command);
    let (browser, mut driver, _profile) = open(DesiredCapabilities::chrome()).await;
    browser.set_window_rect(0, 0, 1100, 1160).await.unwrap();
    visit(&browser, &service).await;

    see(&browser, "withdraw-code", "key::path_params").await;
    see(&browser, "lock", "takes the same lock with a Locked<…> argument").await;
    see(&browser, "locked-code", "account: Locked<Path<Name>>").await;
    press_until(&browser, "Withdraw twice at once", "withdrawals", "1 × 423 locked").await;
    see(&browser, "withdrawals", "1 × 200 withdrawn").await;

    press(&browser, BURST).await;
    see(&browser, "payments", "Charged once: €1.99.").await;
    see(&browser, "pay-code", "IdempotencyLayer::new").await;
    see(&browser, "balance", "after 1 charge and ").await;

    let switch = browser.find(By::Id("without-lock")).await.unwrap();
    switch.click().await.unwrap();
    see(&browser, "pay-code", "THE BUG").await;
    press_until(&browser, BURST, "payments", "instead of €1.99").await;
    see(&browser, "ledger", "duplicate").await;
    if std::env::var_os("UPDATE_SCREENSHOT").is_some() {
        update_screenshot(&browser).await;
    }
    switch.click().await.unwrap();

    press_until(&browser, "Pay slowly and retry", "locks", "€1.99 from alice").await;
    see(&browser, "payments", "× 201 replayed").await;

    press(&browser, "Stop Redis 1").await;
    see(&browser, "majority", "Votes: 2 of 3. A lock needs 2, so payments work.").await;

    press(&browser, "Pay once").await;
    see(&browser, "pay-code", "store.finish").await;

    press(&browser, "Stop Redis 2").await;
    press(&browser, "Start Redis 2").await;
    see(&browser, "servers", "in quarantine, waits for Redis 1").await;
    see(&browser, "majority", "Start Redis 1, even without data.").await;

    press(&browser, "Try a payment").await;
    see(&browser, "tries", "1 × 503 unavailable").await;
    browser.quit().await.unwrap();
    driver.wait().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn on_a_phone_and_without_redis_the_page_loses_data_adds_up_and_breaks_no_code() {
    needs(Optional::Chromium);
    let database = Database::sqlite();
    let service = Service::start(command(&database).env("PATH", ""));

    assert_eq!(service.pay("payment", "alice", 100).await.status, 201);
    for key in ["first", "second"] {
        assert_eq!(service.withdraw(key, "alice", 100).await.status, 200);
    }

    let (browser, mut driver, _profile) = open(with_screen(320)).await;
    browser.goto(&service.url).await.unwrap();
    see(&browser, "balance", "alice has €997.00 after 1 charge and 2 withdrawals.").await;

    let header = browser.find(By::Tag("header")).await.unwrap().text().await.unwrap();
    assert!(header.contains("tower-redlock"), "{header}");

    press_until(&browser, "The same without the quarantine", "losses", "Two holders.").await;
    press_until(&browser, "Lose the data under a lock", "losses", "One holder at a time.").await;
    see(&browser, "losses", "the server is in quarantine").await;
    see(&browser, "loss-code", "flush()").await;
    assert_readable_code(&browser).await;

    press(&browser, "Pay slowly and retry").await;
    see(&browser, "pay-code", "record.run").await;
    assert_readable_code(&browser).await;

    click(&browser, By::Id("without-lock")).await.unwrap();
    see(&browser, "pay-code", "THE BUG").await;
    assert_readable_code(&browser).await;
    browser.quit().await.unwrap();
    driver.wait().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_page_shows_that_the_retry_finds_the_charge_of_an_interrupted_payment() {
    needs(Optional::Chromium);
    let database = Database::sqlite();
    let service = Service::start(command(&database).env("PAYMENTS_RECOVERY", "1h"));

    let (browser, mut driver, _profile) = open(with_screen(375)).await;
    visit(&browser, &service).await;

    press(&browser, INTERRUPT).await;
    for text in ["Simulated", "gets 502", "Charged once: €1.99. The retry found the charge"] {
        see(&browser, "interruptions", text).await;
    }

    see(&browser, "interruptions", "The provider has 1 charge,").await;
    see(&browser, "balance", "alice has €998.01 after 1 charge").await;
    see(&browser, "interrupt-code", "has_charge").await;
    see(&browser, "interrupt-code", "treat a decline as final").await;
    assert_readable_code(&browser).await;

    // A payment that never reaches the provider is not shown as interrupted.
    enter_amount(&browser, "1000").await;
    press(&browser, INTERRUPT).await;
    see(&browser, "interruptions", "The service answered 402.").await;
    let newest = browser.find(By::Css("#interruptions li")).await.unwrap().text().await.unwrap();
    assert!(!newest.contains("answers are lost"), "{newest}");
    assert!(newest.contains("The provider has 0 charges"), "{newest}");
    assert_eq!(service.balance().await, (99_801, 1));
    browser.quit().await.unwrap();
    driver.wait().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_page_shows_that_the_recovery_finds_the_charge_before_the_retry() {
    needs(Optional::Chromium);
    let database = Database::sqlite();
    let service = Service::start(command(&database).env("PAYMENTS_RECOVERY", "100ms"));

    let (browser, mut driver, _profile) = open(with_screen(1280)).await;
    visit(&browser, &service).await;

    // On a busy machine, the retry may still be first.
    let found = "Charged once: €1.99. The recovery found the charge";
    press_until(&browser, INTERRUPT, "interruptions", found).await;
    see(&browser, "interruptions", "the stored 201").await;
    assert_readable_code(&browser).await;
    browser.quit().await.unwrap();
    driver.wait().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_screen_says_what_the_demo_is_and_links_to_each_experiment() {
    needs(Optional::Chromium);
    let database = Database::sqlite();
    let service = Service::start(&mut command(&database));

    for width in [375, 1280] {
        let (browser, mut driver, _profile) = open(with_screen(width)).await;
        visit(&browser, &service).await;
        let header = browser.find(By::Tag("header")).await.unwrap();
        let text = header.text().await.unwrap();
        assert!(text.contains("Redis") && text.contains("distributed lock"), "{text}");
        assert!(text.contains("The manual begins at docs/README.md"), "{text}");
        assert!(is_on_screen(&browser, &header).await, "{width}");

        let links = header.find_all(By::Css("nav a")).await.unwrap();
        let headings = browser.find_all(By::Css("main h2")).await.unwrap();
        assert_eq!(links.len(), headings.len());
        for (link, heading) in links.iter().zip(&headings) {
            let label = link.text().await.unwrap();
            assert!(heading.text().await.unwrap().ends_with(&label), "{label}");
            link.click().await.unwrap();
            eventually(HANG, &label, async || is_on_screen(&browser, heading).await).await;
        }
        browser.quit().await.unwrap();
        driver.wait().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_verdict_counts_the_providers_charges_when_the_balance_runs_out() {
    needs(Optional::Chromium);
    let database = Database::sqlite();
    let service = Service::start(command(&database).env("PAYMENTS_PROVIDER_DELAY", "1s"));
    let (browser, mut driver, _profile) = open(with_screen(1280)).await;
    visit(&browser, &service).await;

    choose_account(&browser, "carol").await;
    enter_amount(&browser, "600").await;
    click(&browser, By::Id("without-lock")).await.unwrap();
    // On a busy machine, some copies may arrive after the first payment is saved.
    let (tone, text) = eventually(HANG, "all copies are charged", async || {
        service.post("/demo/accounts/carol/refill", "k", &json!({})).await;
        let (tone, text) = pay(&browser, BURST).await;
        assert_eq!(tone == "good", text.contains("The provider has 1 charge,"), "{text}");
        let all_overlapped = !text.contains("replayed") && !text.contains("402");
        all_overlapped.then_some((tone, text))
    })
    .await;
    assert_eq!(tone, "bad", "{text}");
    assert!(text.contains("Charged 20 times: €12,000.00 instead of €600.00."), "{text}");
    assert!(
        text.contains("The provider has 20 charges, and the service has confirmed 1."),
        "{text}"
    );
    assert!(text.contains("Some were charged but not booked"), "{text}");
    see(&browser, "balance", "carol has €400.00").await;

    // The balance now covers no copy, so none reaches the provider.
    let (tone, text) = pay(&browser, BURST).await;
    assert_eq!(tone, "warn", "{text}");
    assert!(text.contains("20 × 402 declined"), "{text}");
    assert!(text.contains("The provider has 0 charges"), "{text}");

    click(&browser, By::Id("without-lock")).await.unwrap();
    enter_amount(&browser, "400").await;
    let (tone, text) = pay(&browser, BURST).await;
    assert_eq!(tone, "good", "{text}");
    assert!(text.contains("The provider has 1 charge,"), "{text}");
    see(&browser, "balance", "carol has €0.00").await;
    browser.quit().await.unwrap();
    driver.wait().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_payment_is_not_green_if_the_provider_lists_no_charges() {
    needs(Optional::Chromium);
    let database = Database::sqlite();
    let provider = Provider::start().await;
    let service = Service::start(&mut with_provider(&database, &provider));
    let (browser, mut driver, _profile) = open(with_screen(1280)).await;
    visit(&browser, &service).await;

    provider.answer(201);
    let (tone, text) = pay(&browser, "Pay once").await;

    assert_eq!(tone, "warn", "{text}");
    assert!(text.contains("1 × 201 charged"), "{text}");
    assert!(text.contains("The provider’s charges are unknown."), "{text}");
    browser.quit().await.unwrap();
    driver.wait().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_comma_is_a_decimal_point_and_an_invalid_amount_blocks_only_what_uses_it() {
    needs(Optional::Chromium);
    let database = Database::sqlite();
    let service = Service::start(&mut command(&database));
    let (browser, mut driver, _profile) = open(with_screen(1280)).await;
    visit(&browser, &service).await;

    for invalid in ["1,000", "1.999", "1,000.00", "1000.01", "1e2", "-1", "0", "", "ten"] {
        enter_amount(&browser, invalid).await;
        press(&browser, "Pay once").await;
        let message = evaluate(&browser, "$('amount').validationMessage").await;
        assert!(message.as_str().unwrap().starts_with("Enter an amount"), "{invalid}: {message}");
        assert_eq!(evaluate(&browser, "$('payments').children.length").await, 0, "{invalid}");
    }

    press_until(&browser, "The same without the quarantine", "losses", "A gets the lock").await;

    for (amount, charged) in [("1,99", "€1.99"), ("2.5", "€2.50"), (" 3 ", "€3.00")] {
        enter_amount(&browser, amount).await;
        let (_, text) = pay(&browser, "Pay once").await;
        assert!(text.contains(&format!("Charged once: {charged}.")), "{text}");
    }
    assert_eq!(service.balance().await, (99_251, 3));
    browser.quit().await.unwrap();
    driver.wait().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_payment_that_ends_after_a_reload_appears() {
    needs(Optional::Chromium);
    let database = Database::sqlite();
    let provider = Provider::start().await;
    let service = Service::start(command(&database).env("PAYMENTS_PROVIDER", &provider.url));
    let (browser, mut driver, _profile) = open(with_screen(1280)).await;
    visit(&browser, &service).await;

    press(&browser, "Pay slowly and retry").await;
    provider.requests(1).await;
    browser.refresh().await.unwrap();
    see(&browser, "balance", "alice has €1,000.00").await;
    provider.answer(201);

    see(&browser, "balance", "alice has €998.01 after 1 charge").await;
    see(&browser, "ledger", "-€1.99").await;
    browser.quit().await.unwrap();
    driver.wait().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicates_stay_red_after_a_reload() {
    needs(Optional::Chromium);
    let database = Database::sqlite();
    let service = Service::start(command(&database).env("PAYMENTS_PROVIDER_DELAY", "1s"));
    let (browser, mut driver, _profile) = open(with_screen(1280)).await;
    visit(&browser, &service).await;

    click(&browser, By::Id("without-lock")).await.unwrap();
    eventually(HANG, "all copies are charged", async || {
        let (_, text) = pay(&browser, BURST).await;
        text.contains("20 × 201 charged")
    })
    .await;
    browser.refresh().await.unwrap();

    see(&browser, "ledger", "payment").await;
    assert_eq!(browser.find_all(By::Css("#ledger tr.bad")).await.unwrap().len(), 19);
    browser.quit().await.unwrap();
    driver.wait().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_service_gives_a_message_instead_of_old_values() {
    needs(Optional::Chromium);
    let database = Database::sqlite();
    let service = Service::start(&mut command(&database));
    let (browser, mut driver, _profile) = open(with_screen(1280)).await;
    visit(&browser, &service).await;

    assert_eq!(service.pay("k", "alice", 100).await.status, 201);
    see(&browser, "ledger", "-€1.00").await;
    see(&browser, "locks", "None.").await;
    let collect_errors = "window.uncaught = [];
        onerror = (message) => uncaught.push(message);
        onunhandledrejection = ({ reason }) => uncaught.push(String(reason))";
    browser.execute(collect_errors, []).await.unwrap();

    service.kill();
    choose_account(&browser, "bob").await;
    press(&browser, REFILL).await;

    see(&browser, "balance", "The service did not answer.").await;
    see(&browser, "ledger", "Unknown.").await;
    see(&browser, "locks", "Unknown").await;
    assert_eq!(evaluate(&browser, "uncaught").await, json!([]));
    browser.quit().await.unwrap();
    driver.wait().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hidden_tabs_leave_their_connections_to_the_visible_tab() {
    needs(Optional::Chromium);
    let database = Database::sqlite();
    let service = Service::start(&mut command(&database));
    let (browser, mut driver, _profile) = open(with_screen(1280)).await;
    visit(&browser, &service).await;

    let first = browser.window().await.unwrap();
    for _ in 0..6 {
        let tab = browser.new_tab().await.unwrap();
        browser.switch_to_window(tab).await.unwrap();
        visit(&browser, &service).await;
    }
    let (tone, text) = pay(&browser, "Pay once").await;
    assert_eq!(tone, "good", "{text}");

    browser.switch_to_window(first).await.unwrap();
    see(&browser, "balance", "alice has €998.01").await;
    press_until(&browser, "Pay slowly and retry", "locks", "€1.99 from alice").await;
    browser.quit().await.unwrap();
    driver.wait().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_account_can_be_refilled() {
    needs(Optional::Chromium);
    let database = Database::sqlite();
    let service = Service::start(&mut command(&database));
    let (browser, mut driver, _profile) = open(with_screen(1280)).await;
    visit(&browser, &service).await;

    enter_amount(&browser, "1000").await;
    pay(&browser, "Pay once").await;
    let (_, text) = pay(&browser, "Pay once").await;
    assert!(text.contains(&format!("To start over, press “{REFILL}”.")), "{text}");
    assert!(!text.contains("smaller amount"), "{text}");

    press(&browser, REFILL).await;
    see(&browser, "balance", "alice has €1,000.00 after 1 charge and 0 withdrawals.").await;
    see(&browser, "ledger", "refill").await;
    let (tone, text) = pay(&browser, "Pay once").await;
    assert_eq!(tone, "good", "{text}");
    browser.quit().await.unwrap();
    driver.wait().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_screen_of_a_laptop_has_the_payment_with_and_without_the_lock() {
    needs(Optional::Chromium);
    let database = Database::sqlite();
    let service = Service::start(command(&database).env("PAYMENTS_PROVIDER_DELAY", "1s"));
    let (browser, mut driver, _profile) = open(with_screen_size(1280, 800)).await;
    visit(&browser, &service).await;

    pay(&browser, BURST).await;
    click(&browser, By::Id("without-lock")).await.unwrap();
    pay(&browser, BURST).await;

    assert_eq!(evaluate(&browser, "scrollY").await, 0);
    for part in ["#pay .buttons", "#switch", "#payments", "#form", "#locks"] {
        let element = browser.find(By::Css(part)).await.unwrap();
        assert!(is_on_screen(&browser, &element).await, "{part}");
    }
    browser.quit().await.unwrap();
    driver.wait().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_held_lock_is_in_sight_of_each_button() {
    needs(Optional::Chromium);
    let database = Database::sqlite();
    let provider = Provider::start().await;
    let service = Service::start(&mut with_provider(&database, &provider));
    // A full ledger is taller than the screen.
    for number in 0..20 {
        assert_eq!(service.withdraw(&number.to_string(), "alice", 1).await.status, 200);
    }

    for width in [375, 1280] {
        let (browser, mut driver, _profile) = open(with_screen(width)).await;
        browser.goto(&service.url).await.unwrap();
        see(&browser, "ledger", "withdrawal").await;
        // The provider does not answer, so the lock stays held.
        press_until(&browser, "Pay once", "locks", "€1.99 from alice").await;

        let locks = browser.find(By::Id("locks")).await.unwrap();
        for button in browser.find_all(By::Css("main button")).await.unwrap() {
            button.scroll_into_view().await.unwrap();
            let label = button.text().await.unwrap();
            assert!(is_on_screen(&browser, &locks).await, "{width}: {label}");
        }
        browser.quit().await.unwrap();
        driver.wait().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_that_ends_while_its_tab_is_hidden_is_not_logged_as_running() {
    needs(Optional::Chromium);
    let database = Database::sqlite();
    let provider = Provider::start().await;
    let service = Service::start(&mut with_provider(&database, &provider));
    let (browser, mut driver, _profile) = open(with_screen(1280)).await;
    visit(&browser, &service).await;
    see(&browser, "locks", "None.").await;
    click(&browser, By::Css("aside summary")).await.unwrap();
    press(&browser, "Pay once").await;
    see(&browser, "requests", "running").await;

    let first = browser.window().await.unwrap();
    let second = browser.new_tab().await.unwrap();
    browser.switch_to_window(second).await.unwrap();
    visit(&browser, &service).await;
    provider.answer(201);
    see(&browser, "balance", "alice has €998.01").await;
    browser.switch_to_window(first).await.unwrap();

    see(&browser, "locks", "None.").await;
    let log = evaluate(&browser, "$('requests').textContent").await;
    assert!(!log.as_str().unwrap().contains("running"), "{log}");
    browser.quit().await.unwrap();
    driver.wait().unwrap();
}
