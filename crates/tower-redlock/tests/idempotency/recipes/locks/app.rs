// The router of the tutorial. Each test that includes this file has its own `redeem`.

// The recipe begins.
fn app(config: Config) -> Router {
    let account = key::path_params(|id: AccountId| format!("account:{}", id.account));
    Router::new()
        .route("/accounts/{account}/redeem", post(redeem))
        .route_layer(RedlockLayer::new(config, account))
        .route("/health", get("ok")) // after the layer, so it is not locked
}
// The recipe ends.

// The recipe begins.
#[derive(serde::Deserialize)]
struct AccountId {
    account: u64,
}

#[derive(serde::Deserialize)]
struct VoucherId {
    voucher: u64,
}

impl LockResource for VoucherId {
    fn lock_key(&self) -> Key {
        Key::hashed(format!("voucher:{}", self.voucher))
    }
}
// The recipe ends.
