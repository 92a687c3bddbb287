use tower_redlock::fencing::FenceLayer;
use tower_redlock::key;

struct Database;

fn main() {
    FenceLayer::new(Database, key::path());
}
