//! The implementation of the simulated servers and their clients.
//!
//! A simulated client runs the production code of a [lane](crate::node::lane), the queue and
//! connection that carry commands to one server. So it has the same batches, in-flight window and
//! deadlines. Only the [`Link`], the connection below the lane, differs: it passes calls to an
//! in-memory [`Dataset`] instead of writing bytes to a socket.
//!
//! All timers use tokio's clock, so a run with paused time is reproducible.
//!
//! [`Link`]: crate::node::lane::link::Link
//! [`Dataset`]: crate::node::memory::dataset::Dataset

mod client;
#[cfg(feature = "__verify")]
mod dating;
#[cfg(feature = "__verify")]
mod late;
mod link;
mod message;
#[cfg(feature = "__verify")]
mod mutant;
#[cfg(feature = "__verify")]
mod mutant_link;
mod node;
mod server;
#[cfg(feature = "__verify")]
mod watch;

pub(crate) use self::client::{Client, Network};
#[cfg(feature = "__verify")]
pub use self::late::CatchUps;
#[cfg(feature = "__verify")]
pub use self::mutant::Mutant;
pub(crate) use self::node::SimulatedNode;
pub(crate) use self::server::{FIRST_MICROS, Server};
