//! Every committed entry is in the log of every later leader, so acknowledged writes survive. Source: the Raft paper,
//! figure 3, Leader Completeness. Finds: entries acknowledged before they were synced.

use std::collections::BTreeSet;

use super::{Invariant, NodeView};

/// The furthest committed entry seen so far, and the terms whose leaders were checked.
#[derive(Default)]
pub struct Acknowledged {
    index: u64,
    term: u64,
    terms: BTreeSet<u64>,
}

impl Invariant for Acknowledged {
    fn name(&self) -> &'static str {
        "acknowledged"
    }

    fn check(&mut self, nodes: &[NodeView]) -> Result<(), String> {
        for node in nodes {
            let Some(voter) = node.voter.as_ref().filter(|voter| voter.is_leader) else { continue };
            // An older leader that does not know of its end may lack entries that were committed since.
            if voter.term > self.term && self.terms.insert(voter.term) && node.last.index < self.index {
                let (name, term, last) = (&node.name, voter.term, node.last.index);
                return Err(format!("{name} leads in term {term} with {last} entries; {} are committed", self.index));
            }
        }
        if let Some(applied) = nodes.iter().map(|node| node.point.applied).max_by_key(|applied| applied.index)
            && applied.index > self.index
        {
            (self.index, self.term) = (applied.index, applied.term);
        }
        Ok(())
    }

    fn end(&mut self, answers: &super::Answers) -> Result<(), String> {
        let written = answers.history.operations.iter().filter_map(|operation| match operation.outcome {
            cinnabar_harness::history::Outcome::Written { index } => Some(index),
            _ => None,
        });
        match written.max().filter(|last| *last > self.index) {
            Some(last) => Err(format!("entry {last} was acknowledged, and no node has it")),
            None => Ok(()),
        }
    }
}
