//! The bodies of requests and responses.

mod chat_streams;
mod dropped_streams;
mod early_responses;
mod fenced;
mod request_bodies;
mod response_bodies;
mod silent_bodies;
mod truncated_bodies;
mod unread_bodies;
