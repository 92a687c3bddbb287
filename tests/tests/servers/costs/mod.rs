//! What locks cost in memory, commands and connections.

mod instance_costs;
mod request_flood;
mod resource_limits;
