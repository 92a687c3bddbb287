use axum::Router;
use redlock_core::Redlock;
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::records::MemoryRecords;

fn main() {
    let once = IdempotencyLayer::new(Redlock::in_memory(), MemoryRecords::new());
    let _: Router = Router::new().route_layer(once.previously_without_caller());
}
