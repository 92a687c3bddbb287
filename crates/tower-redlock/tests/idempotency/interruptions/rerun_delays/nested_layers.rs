//! Two `IdempotencyLayer`s around one handler.

use std::time::Duration;

use axum::Router;
use http::{HeaderName, StatusCode};
use redlock_core::Redlock;
use tokio::time::{Instant, sleep};
use tower_redlock::records::{MemoryRecords, RecordStore};

use super::{
    DELAY, Fault, MINUTE, Shop, asked_wait, delayed, fail, poll, refusing, retry, try_send,
};
use crate::{is_replayed, keyed};

#[tokio::test(start_paused = true)]
async fn the_delays_of_two_layers_pass_one_after_the_other() {
    let zero = Duration::ZERO;
    for delays in [[DELAY, DELAY], [zero, DELAY], [DELAY, zero], [10 * MINUTE, DELAY]] {
        let shop = Shop::new();
        let redlock = Redlock::in_memory();
        let records = MemoryRecords::new();
        let layer =
            |name, delay| delayed(&redlock, records.clone()).service(name).rerun_after(delay);
        let layers = (layer("outer", delays[0]), layer("inner", delays[1]));
        let app = Router::new().route("/", shop.route().layer(layers));
        fail(&app, Fault::Error(502)).await;
        let began = Instant::now();

        assert_eq!(poll(&[&app]).await, StatusCode::CREATED);

        let sum = delays[0] + delays[1];
        assert!((sum..sum + 3 * MINUTE).contains(&began.elapsed()), "{delays:?}");
        assert_eq!(shop.runs(), [false, true]);
        assert_eq!(shop.charges(), 1);
        assert!(is_replayed(&retry(&app).await));
        assert_eq!(records.unfinished(1).await.unwrap(), []);
    }
}

#[tokio::test(start_paused = true)]
async fn an_outer_layer_neither_stores_the_409_of_an_inner_delay_nor_counts_it_as_work() {
    let shop = Shop::new();
    let redlock = Redlock::in_memory();
    let by_click = refusing(&redlock, MemoryRecords::new()).service("clicks");
    let by_order = delayed(&redlock, MemoryRecords::new());
    let layers = (by_click, by_order.key_header(HeaderName::from_static("order")));
    let app = Router::new().route("/", shop.route().layer(layers));
    let click = |key| keyed(key).header("order", "7");
    try_send(&app, click("first").extension(Fault::Error(502))).await;

    let early = try_send(&app, click("second")).await.unwrap();
    sleep(asked_wait(&early)).await;
    let due = try_send(&app, click("second")).await.unwrap();

    assert_eq!(due.status(), StatusCode::CREATED);
    assert_eq!(shop.charges(), 1);
}
