//! The automatic traits of public types, which the listings of the public API leave out.

use redlock_core::locks::Token;
use redlock_core::{Config, FencingToken, Guard, Key, Lease, LockError, Redlock};
use tower_redlock::{LockScope, RedlockLayer};

#[test]
fn public_types_can_be_shared_between_threads() {
    fn is_shared<T: Send + Sync>() {}

    is_shared::<Redlock>();
    is_shared::<Guard>();
    is_shared::<Lease>();
    is_shared::<Config>();
    is_shared::<LockError>();
    is_shared::<Key>();
    is_shared::<Token>();
    is_shared::<FencingToken>();
    is_shared::<RedlockLayer>();
    is_shared::<LockScope>();
}
