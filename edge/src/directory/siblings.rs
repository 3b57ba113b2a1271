//! The machines of one data centre.

use cinnabar_authority_api::{DataCenterId, MachineId};

use super::Directory;

impl Directory {
    /// Every machine whose record names this data centre, and whether it is revoked. Drained machines are included:
    /// they may still have visitors.
    pub fn machines_in(&self, data_center: &DataCenterId) -> Vec<(MachineId, bool)> {
        let inner = self.shared.inner.load();
        let there = inner.world.machines.iter().filter(|(_, view)| view.machine.data_center == *data_center);
        there.map(|(id, _)| (id.clone(), inner.world.revoked.contains(id))).collect()
    }
}
