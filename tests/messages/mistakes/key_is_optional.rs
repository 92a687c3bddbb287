use redlock_core::Redlock;
use tower_redlock::RedlockLayer;

fn account(parts: &http::request::Parts) -> Option<String> {
    let id = parts.headers.get("x-account")?.to_str().ok()?;
    Some(format!("account:{id}"))
}

fn main() {
    RedlockLayer::new(Redlock::in_memory(), account);
}
