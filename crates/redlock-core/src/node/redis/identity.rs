//! Checks that the configured servers are different ones.

use std::sync::Arc;

use parking_lot::Mutex;

/// The run id of each server of a `Redlock`. Two addresses with the same run id would count the
/// vote of one server twice.
#[derive(Debug, Default)]
pub(crate) struct Identities {
    /// The address and the run id of each server. Addresses are compared by pointer: behind
    /// Sentinels the address is the primary's name, and two sets of Sentinels can use the same
    /// name.
    run_ids: Mutex<Vec<(Arc<str>, Arc<str>)>>,
}

impl Identities {
    /// Records the run id of a server, and returns an error if another server has it.
    pub(crate) fn register(&self, address: &Arc<str>, run_id: &Arc<str>) -> Result<(), String> {
        let mut run_ids = self.run_ids.lock();
        if let Some((other, _)) =
            run_ids.iter().find(|(other, id)| !Arc::ptr_eq(other, address) && id == run_id)
        {
            return Err(format!("it is the same server as {other}, name independent servers"));
        }
        run_ids.retain(|(other, _)| !Arc::ptr_eq(other, address));
        run_ids.push((Arc::clone(address), Arc::clone(run_id)));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_with_two_addresses_is_refused_and_a_restarted_server_is_not() {
        let identities = Identities::default();
        let a: Arc<str> = "a:1".into();
        let b: Arc<str> = "b:1".into();

        identities.register(&a, &"run-1".into()).unwrap();
        let refused = identities.register(&b, &"run-1".into()).unwrap_err();
        assert!(refused.contains("same server as a:1"), "{refused}");

        identities.register(&a, &"run-2".into()).unwrap();
        identities.register(&b, &"run-1".into()).unwrap();
        // Primaries of different Sentinels can have one name.
        let other = Arc::from(&*a);
        let refused = identities.register(&other, &"run-2".into()).unwrap_err();
        assert!(refused.contains("same server as a:1"), "{refused}");
    }
}
