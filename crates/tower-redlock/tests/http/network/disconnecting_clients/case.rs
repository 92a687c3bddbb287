//! What the comparison varies.

#[derive(Clone, Copy, Debug)]
pub(super) struct Case {
    pub(super) protocol: Protocol,
    pub(super) disconnection: Disconnection,
    pub(super) moment: Moment,
    pub(super) handler: Handler,
    pub(super) outer: Outer,
    pub(super) timeout: Timeout,
    /// Whether the request has a `Content-Length`.
    pub(super) has_length: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    Http1,
    Http2,
    Grpc,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Disconnection {
    /// The client closes its connection.
    Close,
    /// The client resets its HTTP/1 connection, or cancels its HTTP/2 stream.
    Reset,
    /// The client resets its HTTP/2 stream with the code `NO_ERROR`, as Node and Envoy do.
    QuietReset,
    /// The server drops the request at a deadline, as for `grpc-timeout`. The client then resets.
    Deadline,
    /// Like `Deadline`, but the client then ends its HTTP/2 stream cleanly, as tonic and curl do.
    EndAfterDeadline,
}

impl Disconnection {
    pub(super) fn has_deadline(self) -> bool {
        matches!(self, Self::Deadline | Self::EndAfterDeadline)
    }
}

/// The place of the middleware that drops the request at its deadline, and answers with a 504.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Timeout {
    Outside,
    /// Around the innermost layer of the stack, and inside of all others.
    Between,
    /// Around the handler.
    Inside,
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
        use Disconnection::{Close, Deadline, EndAfterDeadline, QuietReset, Reset};
        use Handler::{NeverReads, ReadsInLoop, ReadsWhole, Streams, WritesTwice};
        use Moment::{AfterBody, BeforeBody, DuringResponse, WithinBody};

        let mut cases = Vec::new();
        for protocol in [Protocol::Http1, Protocol::Http2, Protocol::Grpc] {
            for disconnection in [Close, Reset, QuietReset, Deadline, EndAfterDeadline] {
                for moment in [BeforeBody, WithinBody, AfterBody, DuringResponse] {
                    for handler in [ReadsWhole, ReadsInLoop, NeverReads, WritesTwice, Streams] {
                        for outer in [Outer::Nothing, Outer::BodyLimit, Outer::Transaction] {
                            let timeout = Timeout::Outside;
                            let has_length = false;
                            let case = Self {
                                protocol,
                                disconnection,
                                moment,
                                handler,
                                outer,
                                timeout,
                                has_length,
                            };
                            cases.extend(case.and_variants());
                        }
                    }
                }
            }
        }
        cases.retain(|case| case.is_possible());
        cases
    }

    /// Each variant changes one thing, because all combinations would take too long.
    fn and_variants(self) -> Vec<Self> {
        let mut cases = vec![self];
        if self.outer != Outer::Nothing {
            return cases;
        }
        if self.protocol != Protocol::Grpc {
            cases.push(Self { has_length: true, ..self });
        }
        if self.disconnection.has_deadline() {
            cases.push(Self { timeout: Timeout::Between, ..self });
            cases.push(Self { timeout: Timeout::Inside, ..self });
        }
        cases
    }

    fn is_possible(self) -> bool {
        let needs_http2 = matches!(
            self.disconnection,
            Disconnection::QuietReset | Disconnection::EndAfterDeadline
        );
        if self.protocol == Protocol::Http1 && needs_http2 {
            return false;
        }
        if self.disconnection == Disconnection::EndAfterDeadline && self.sends_whole_body() {
            return false;
        }
        if self.moment == Moment::DuringResponse {
            // A server's deadline ends with the head of the response.
            return self.handler == Handler::Streams && !self.disconnection.has_deadline();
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
