use http::request::Parts;
use redlock_core::Redlock;
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::records::MemoryRecords;
use tower_redlock::key;

struct Visitor {
    user: Option<String>,
}

fn main() {
    let once = IdempotencyLayer::new(Redlock::in_memory(), MemoryRecords::new());
    let _ = once.clone().caller(|parts: &Parts| parts.extensions.get::<String>().cloned());
    let _ = once.caller(key::extension(|visitor: &Visitor| visitor.user.clone()));
}
