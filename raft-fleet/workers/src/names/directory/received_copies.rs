//! The copies (replicas) that this node keeps of other nodes' slots. A slot is a hash bucket of names, and its
//! *registrar* is the node that owns it. A *view* is the list of nodes that a node works with.

use std::collections::BTreeMap;

use super::{BySlot, Changes, Copied, Nodes, ProcessId, Slot, SlotState, States, View};

/// Bookkeeping for this node's copies. The content of a copy, one record per name, is stored separately in [`States`].
#[derive(Debug, Default)]
pub(super) struct ReceivedCopies {
    /// Multi-part changes that have not arrived completely, each with the registrar that is sending them.
    partial: BTreeMap<Slot, (ProcessId, Changes)>,
    /// The slots whose copies are *current*: the copy contains every change that the registrar has acknowledged to a
    /// caller.
    current: BySlot<()>,
}

impl ReceivedCopies {
    pub(super) fn is_current(&self, slot: Slot) -> bool {
        self.current.get(slot).is_some()
    }

    /// Handles a new view. A copy stays current only if its slot keeps the same registrar, and both the old and the new
    /// view assign the copy to this node. Otherwise, the registrar may not know about this copy yet. It could then
    /// acknowledge a change that this node never receives.
    pub(super) fn change_view(&mut self, nodes: &Nodes, former: Option<&View>) {
        self.partial.clear();
        let Some((view, former)) = nodes.view().zip(former) else {
            self.current = BySlot::default();
            return;
        };
        self.current.retain(|slot| {
            let (assigned, before) = (view.nodes_of(slot), former.nodes_of(slot));
            assigned[0] == before[0] && [assigned, before].iter().all(|assigned| assigned.contains(&Some(nodes.here)))
        });
    }

    /// Applies changes to a copy if they come from the slot's registrar. Also accepts the changes if the sender's list
    /// of nodes is newer than this node's list, because the sender may be the registrar according to the newer list.
    pub(super) fn receive(
        &mut self,
        nodes: &mut Nodes,
        states: &mut States,
        from: ProcessId,
        mut copy: Changes,
    ) -> Copied {
        let is_registrar = nodes.registrar(copy.slot) == Some(from);
        if !is_registrar && copy.revision <= nodes.revision() {
            return Copied::Nothing;
        }
        match self.partial.remove(&copy.slot) {
            _ if copy.part == 0 => {}
            Some((registrar, mut parts))
                if (registrar, parts.version, parts.part + 1) == (from, copy.version, copy.part) =>
            {
                parts.names.append(&mut copy.names);
                copy = Changes { part: copy.part, has_more: copy.has_more, ..parts };
            }
            _ => return Copied::Has(None),
        }
        if copy.has_more {
            self.partial.insert(copy.slot, (from, copy));
            return Copied::Part;
        }
        let state = states.get_or_insert_with(copy.slot, SlotState::default);
        match copy.since {
            Some(since) if since != state.version => {
                self.current.remove(copy.slot);
                return Copied::Has(None);
            }
            Some(_) => {
                for (name, record) in copy.names {
                    match record {
                        Some(record) => state.records.insert(name, record),
                        None => state.records.remove(&name),
                    };
                }
                state.history.merge(&copy.history);
            }
            None => {
                let records = copy.names.into_iter().filter_map(|(name, record)| Some((name, record?))).collect();
                let all = SlotState { version: copy.version, history: copy.history, records };
                state.merge(&all);
                if state.records != all.records {
                    // This copy has data that the registrar is missing. The registrar will get that data when it asks
                    // this node for a report. Incremental changes assume that both sides are equal, so reset the copy's
                    // version. This node will then reject the next incremental change, and the registrar will send all
                    // records instead.
                    state.version = 0;
                    self.current.remove(copy.slot);
                    return Copied::Has(Some(copy.version));
                }
            }
        }
        state.version = copy.version;
        nodes.advance_clock(copy.version);
        if is_registrar {
            self.current.get_or_insert_with(copy.slot, || ());
        }
        Copied::Has(Some(copy.version))
    }
}
