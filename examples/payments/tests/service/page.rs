//! The page in a real browser. With `UPDATE_SCREENSHOT=1`, the test also draws the picture of the
//! README.

use std::io::{BufRead, BufReader};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Duration;

use redlock_tests::{HANG, Optional, clean_command, eventually, needs};
use serde_json::json;
use tempfile::TempDir;
use thirtyfour::ChromeCapabilities;
use thirtyfour::common::capabilities::chromium::ChromiumLikeCapabilities;
use thirtyfour::prelude::*;
use tokio::time::timeout;

use crate::support::{Database, Service, command};

/// A shell that starts chromedriver on a free port and kills it when standard input ends, also
/// after a panic. Chromium ends with chromedriver, because a pipe connects them.
const SUPERVISOR: &str = r#"
trap : HUP INT TERM PIPE
chromedriver --port=0 </dev/null &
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

const INTERRUPT: &str = "Pay and lose the provider’s answers";

/// Starts a browser, and returns it with its supervisor and the folder of its profile.
async fn open(mut chromium: ChromeCapabilities) -> (WebDriver, Child, TempDir) {
    let profile = tempfile::tempdir().unwrap();
    let mut driver = clean_command("sh");
    driver.args(["-c", SUPERVISOR]).env("TMPDIR", profile.path());
    let mut driver = driver.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(driver.stdout.take().unwrap()).lines().map(Result::unwrap);
    let port = lines.find_map(|line| {
        let port = line.split_once("started successfully on port ")?.1;
        Some(port.trim_end_matches('.').to_owned())
    });
    for argument in ARGUMENTS {
        chromium.add_arg(argument).unwrap();
    }
    // As root, Chromium starts only without its sandbox.
    if std::fs::metadata("/proc/self").is_ok_and(|process| process.uid() == 0) {
        chromium.add_arg("--no-sandbox").unwrap();
    }
    let driver_url = format!("http://127.0.0.1:{}", port.expect("chromedriver starts"));
    // chromedriver would fail to print if this end of the pipe were closed.
    std::thread::spawn(move || lines.count());
    let client = reqwest::Client::builder().no_proxy().timeout(HANG).build().unwrap();
    let browser = WebDriver::builder(driver_url, chromium).client(client).connect();
    (browser.await.unwrap(), driver, profile)
}

fn with_screen(width: u32) -> ChromeCapabilities {
    let mut chromium = DesiredCapabilities::chrome();
    let screen = json!({ "deviceMetrics": { "width": width, "height": 640, "touch": false } });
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
        browser.find(button.clone()).await?.click().await
    })
    .await;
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
    browser.goto(&service.url).await.unwrap();
    see(&browser, "balance", "alice has €1,000.00").await;

    see(&browser, "withdraw-code", "key::path_params").await;
    see(&browser, "lock", "takes the same lock with a Locked<…> argument").await;
    see(&browser, "locked-code", "account: Locked<Path<Name>>").await;
    press_until(&browser, "Withdraw twice at once", "withdrawals", "1 × 423 locked").await;
    see(&browser, "withdrawals", "1 × 200 withdrawn").await;

    press(&browser, "Pay 20 times at once").await;
    see(&browser, "payments", "Charged once: €1.99.").await;
    see(&browser, "pay-code", "IdempotencyLayer::new").await;
    see(&browser, "balance", "after 1 charge and ").await;

    let switch = browser.find(By::Id("without-lock")).await.unwrap();
    switch.click().await.unwrap();
    see(&browser, "pay-code", "THE BUG").await;
    press_until(&browser, "Pay 20 times at once", "payments", "instead of €1.99").await;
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

    browser.find(By::Id("without-lock")).await.unwrap().click().await.unwrap();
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
    browser.goto(&service.url).await.unwrap();
    see(&browser, "balance", "alice has €1,000.00").await;

    press(&browser, INTERRUPT).await;
    for text in ["Simulated", "gets 502", "Charged once: €1.99. The retry found the charge"] {
        see(&browser, "interruptions", text).await;
    }

    see(&browser, "balance", "alice has €998.01 after 1 charge").await;
    see(&browser, "interrupt-code", "has_charge").await;
    see(&browser, "interrupt-code", "treat a decline as final").await;
    assert_readable_code(&browser).await;

    // A payment that never reaches the provider is not shown as interrupted.
    browser.execute("$('amount').value = 1000", []).await.unwrap();
    press(&browser, INTERRUPT).await;
    see(&browser, "interruptions", "The service answered 402.").await;
    let newest = browser.find(By::Css("#interruptions li")).await.unwrap().text().await.unwrap();
    assert!(!newest.contains("The provider has charged"), "{newest}");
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
    browser.goto(&service.url).await.unwrap();
    see(&browser, "balance", "alice has €1,000.00").await;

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
        browser.goto(&service.url).await.unwrap();
        see(&browser, "balance", "alice has €1,000.00").await;
        let header = browser.find(By::Tag("header")).await.unwrap();
        let text = header.text().await.unwrap();
        assert!(text.contains("Redis") && text.contains("distributed lock"), "{text}");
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
