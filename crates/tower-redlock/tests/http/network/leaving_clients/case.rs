//! What the comparison varies.

#[derive(Clone, Copy, Debug)]
pub(super) struct Case {
    pub(super) protocol: Protocol,
    pub(super) leave: Leave,
    pub(super) moment: Moment,
    pub(super) handler: Handler,
    pub(super) outer: Outer,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    Http1,
    Http2,
    Grpc,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Leave {
    /// The client closes its connection.
    Close,
    /// The client resets its HTTP/1 connection, or cancels its HTTP/2 stream.
    Reset,
    /// The client resets its HTTP/2 stream with the code `NO_ERROR`, as Node and Envoy do.
    QuietReset,
    /// The server drops the request at a deadline, as for `grpc-timeout`. The client then resets.
    Deadline,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Moment {
    BeforeBody,
    WithinBody,
    AfterBody,
    DuringResponse,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Handler {
    /// Returns the error of its body.
    ReadsWhole,
    /// Takes an error for the end of its body, as `while let Some(Ok(_))` does.
    ReadsInLoop,
    NeverReads,
    /// Writes before it reads its body, and again afterwards.
    WritesTwice,
    /// Writes in its response stream.
    Streams,
}

/// The middleware around the stack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outer {
    Nothing,
    BodyLimit,
    /// Commits the handler's writes after a success.
    Transaction,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stack {
    Bare,
    Lock,
    Locked,
    NestedLocks,
    IdempotencyWithKey,
    IdempotencyWithoutKey,
    FinishWithin,
    Fence,
}

/// The stacks that are compared with the bare service.
pub(super) const STACKS: [Stack; 7] = [
    Stack::Lock,
    Stack::Locked,
    Stack::NestedLocks,
    Stack::IdempotencyWithKey,
    Stack::IdempotencyWithoutKey,
    Stack::FinishWithin,
    Stack::Fence,
];

impl Stack {
    pub(super) fn has_lock(self) -> bool {
        !matches!(self, Self::Bare | Self::Fence)
    }
}

impl Case {
    pub(super) fn all() -> Vec<Self> {
        use Handler::{NeverReads, ReadsInLoop, ReadsWhole, Streams, WritesTwice};
        use Moment::{AfterBody, BeforeBody, DuringResponse, WithinBody};

        let mut cases = Vec::new();
        for protocol in [Protocol::Http1, Protocol::Http2, Protocol::Grpc] {
            for leave in [Leave::Close, Leave::Reset, Leave::QuietReset, Leave::Deadline] {
                for moment in [BeforeBody, WithinBody, AfterBody, DuringResponse] {
                    for handler in [ReadsWhole, ReadsInLoop, NeverReads, WritesTwice, Streams] {
                        for outer in [Outer::Nothing, Outer::BodyLimit, Outer::Transaction] {
                            cases.push(Self { protocol, leave, moment, handler, outer });
                        }
                    }
                }
            }
        }
        cases.retain(|case| case.is_possible());
        cases
    }

    fn is_possible(self) -> bool {
        if self.protocol == Protocol::Http1 && self.leave == Leave::QuietReset {
            return false;
        }
        if self.moment == Moment::DuringResponse {
            // A server's deadline ends with the head of the response.
            return self.handler == Handler::Streams && self.leave != Leave::Deadline;
        }
        true
    }

    /// The number of parts of the body that the client sends.
    pub(super) fn sent_parts(self) -> usize {
        match self.moment {
            Moment::BeforeBody => 0,
            Moment::WithinBody => 1,
            Moment::AfterBody | Moment::DuringResponse => PARTS.len(),
        }
    }

    pub(super) fn sends_whole_body(self) -> bool {
        self.sent_parts() == PARTS.len()
    }
}

/// The chunks of a request body, or its gRPC messages.
pub(super) const PARTS: [&str; 2] = ["first half, ", "second half"];
