//! The commands with which the guide divides the requests of an outage.

use redlock_core::config::Safety;
use redlock_tests::{Log, own_process};

use super::client_keys::{in_shell, printed};
use super::{HOUR, Shop, attempt, plant};

#[tokio::test]
async fn only_an_export_with_a_known_charge_yields_a_list_of_requests_to_abort() {
    own_process!();
    let log = Log::listen("info".parse().unwrap());
    let shop = Shop::start(Safety::Guarded).await;
    let charged = plant(&shop.store, 1, attempt(2 * HOUR)).await;
    let not_charged = plant(&shop.store, 2, attempt(2 * HOUR)).await;
    plant(&shop.store, 3, attempt(0)).await;
    let divide = printed("charges.csv");

    for (export, expected) in [
        (format!("echo 'ch_1,{},paid' >charges.csv", &charged[..32]), &not_charged[..32]),
        ("echo 'ch_1,order-7,paid' >charges.csv".into(), ""),
        (String::new(), ""),
    ] {
        let earlier_run = format!("echo {charged} >not-charged.txt");
        let commands = format!("{earlier_run}\n{export}\n{divide}cat not-charged.txt");

        let listed = in_shell(&commands, &shop, &log).await;

        assert_eq!(listed.stdout.trim(), expected, "{export}: {listed:?}");
    }
}
