//! Type states that make it a compile error to use an `IdempotencyLayer` without choosing its
//! caller, the only setting that has no default.

/// The type state of an [`IdempotencyLayer`](super::IdempotencyLayer) that has not been told how to
/// identify the caller of a request. In this state, it does not implement `Layer`.
/// [Callers](super#callers) lists the three methods that change the state to [`WithCaller`].
///
/// **If your service has already stored records without a caller, also call
/// [`previously_without_caller`](super::IdempotencyLayer::previously_without_caller).** Otherwise
/// the layer does not find those records, and retries of their requests are charged again.
#[derive(Debug)]
#[non_exhaustive]
pub enum WithoutCaller {}

/// The type state of an [`IdempotencyLayer`](super::IdempotencyLayer) that knows how to identify
/// the [caller](super#callers) of a request, and so implements `Layer`.
#[derive(Debug)]
#[non_exhaustive]
pub enum WithCaller {}

/// A marker trait for the type state in which an [`IdempotencyLayer`](super::IdempotencyLayer)
/// implements `Layer`. That state is [`WithCaller`].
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
