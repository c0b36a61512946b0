//! Checks sets that only grow: acknowledged elements are never lost, and every element was added by
//! a client. A set consists of the keys under one prefix, one key for each element.

use std::collections::{BTreeMap, HashMap, HashSet};

use crate::history::{Outcome, Record, Reply, Request};
use crate::{Check, Verdict};

/// All operations on one set.
#[derive(Default)]
struct SetOperations<'a> {
    /// For each element, the operation that may have added it.
    adds: HashMap<&'a str, &'a Record>,
    /// The acknowledged elements, each with the time of its acknowledgement, and sorted by it.
    acknowledged: Vec<(u64, &'a str)>,
    /// The answered reads, each with the elements that it returned.
    reads: Vec<(&'a Record, &'a [String])>,
}

/// Returns `None` if the history has no sets.
pub(crate) fn check(history: &[Record]) -> Option<Check> {
    let mut sets: BTreeMap<&str, SetOperations<'_>> = BTreeMap::new();
    for record in history {
        match (&record.request, &record.outcome) {
            (Request::SetAdd { set, element }, Outcome::Ok(_) | Outcome::Unknown(_)) => {
                let set = sets.entry(set).or_default();
                set.adds.insert(element, record);
                if record.answer().is_some() {
                    set.acknowledged.push((record.end_ns, element));
                }
            }
            (Request::SetRead { set, .. }, Outcome::Ok(answer)) => {
                if let Reply::SetRead(elements) = &answer.reply {
                    sets.entry(set).or_default().reads.push((record, elements));
                }
            }
            _ => {}
        }
    }

    let verdicts = sets.iter_mut().map(|(name, set)| set.check(name));
    let verdict = Verdict::worst(verdicts.collect::<Vec<_>>());
    (!sets.is_empty()).then(|| Check {
        checker: "sets keep all acknowledged elements".into(),
        checked: sets.values().map(|set| set.adds.len() as u64).sum(),
        of: "elements".into(),
        verdict,
    })
}

impl SetOperations<'_> {
    fn check(&mut self, name: &str) -> Verdict {
        self.acknowledged.sort_unstable();
        let violation = self
            .reads
            .iter()
            .find_map(|(read, elements)| self.find_read_violation(read, elements));
        if let Some(explanation) = violation {
            return Verdict::Violation { explanation };
        }

        // Only a linearizable read after the last addition can show that nothing was lost.
        let last_add_ns = self.acknowledged.last().map_or(0, |(end_ns, _)| *end_ns);
        let has_final_read = self
            .reads
            .iter()
            .any(|(read, _)| read.start_ns >= last_add_ns && !read.request.is_serializable());
        if has_final_read {
            Verdict::Ok
        } else {
            Verdict::Undecided {
                why: format!("the set {name} was not read after the last element was added"),
            }
        }
    }

    fn find_read_violation(&self, read: &Record, elements: &[String]) -> Option<String> {
        let mut returned: HashSet<&str> = HashSet::with_capacity(elements.len());
        for element in elements {
            if !returned.insert(element) {
                return Some(format!(
                    "a read returned the element {element} twice:\n{read}"
                ));
            }
            match self.adds.get(element.as_str()) {
                None => {
                    return Some(format!(
                        "a read returned the element {element}, which no client added:\n{read}"
                    ));
                }
                Some(add) if add.start_ns > read.end_ns => {
                    return Some(format!(
                        "the element {element} was read before it was added:\n{read}\n{add}"
                    ));
                }
                Some(_) => {}
            }
        }

        // Only a linearizable read must return everything that was acknowledged before it.
        if read.request.is_serializable() {
            return None;
        }
        let earlier_count = self
            .acknowledged
            .partition_point(|(end_ns, _)| *end_ns < read.start_ns);
        let lost: Vec<&str> = self.acknowledged[..earlier_count]
            .iter()
            .map(|(_, element)| *element)
            .filter(|element| !returned.contains(element))
            .collect();

        let first_lost_add = self.adds.get(lost.first()?)?;
        Some(format!(
            "{} acknowledged elements were lost, for example:\n{first_lost_add}\n{read}",
            lost.len()
        ))
    }
}
