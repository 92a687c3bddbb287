//! The bodies of requests and responses.

mod fenced;
mod request_bodies;
mod response_bodies;
mod silent_bodies;
mod unread_bodies;
