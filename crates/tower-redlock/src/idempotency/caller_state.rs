//! The one setting that has no default, as a state of the layer's type.

/// The state of an [`IdempotencyLayer`](super::IdempotencyLayer) that does not know whose requests
/// it handles, and so is no `Layer` yet. [Callers](super#callers) has the three calls that tell it.
///
/// **If the layer has handled requests before, also call
/// [`previously_without_caller`](super::IdempotencyLayer::previously_without_caller),** or their
/// retries are charged again.
#[derive(Debug)]
#[non_exhaustive]
pub enum WithoutCaller {}

/// The state of an [`IdempotencyLayer`](super::IdempotencyLayer) that knows whose requests it
/// handles.
#[derive(Debug)]
#[non_exhaustive]
pub enum WithCaller {}

/// The state in which an [`IdempotencyLayer`](super::IdempotencyLayer) is a `Layer`, which is
/// [`WithCaller`].
#[diagnostic::on_unimplemented(
    message = "this `IdempotencyLayer` does not know whose requests it handles",
    label = "the layer needs a caller",
    note = "call `caller` with a function that returns the id of the signed-in user, or `webhooks`",
    note = "if the layer has handled requests before, also call `previously_without_caller`, or \
            their retries are charged again",
    note = "call `shared_between_callers` only if all clients may see each other's responses"
)]
pub trait HasCaller {}

impl HasCaller for WithCaller {}
