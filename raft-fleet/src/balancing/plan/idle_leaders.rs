//! Transfers idle leaders until the nodes lead equally many groups of each family, and then of all families together. So
//! the work is spread when the groups become busy. A chain of transfers changes the counts only at its two ends.

use std::collections::{BTreeMap, VecDeque};

use super::Group;

/// The maximum number of chains in one pass.
const MAX_CHAINS: usize = 64;

/// An overloaded node gets no further leaders.
pub(super) fn spread(is_overloaded: &[bool], groups: &mut [Group]) {
    let (mut families, mut total) = (BTreeMap::<u64, Vec<usize>>::new(), vec![0_usize; is_overloaded.len()]);
    for (at, group) in groups.iter().enumerate().filter(|(_, group)| !group.nodes.is_empty()) {
        families.entry(group.family).or_default().push(at);
        total[group.nodes[0]] += 1;
    }
    let mut left = MAX_CHAINS;
    for family in families.into_values() {
        let mut led = vec![Vec::new(); total.len()];
        family.into_iter().for_each(|at| led[groups[at].nodes[0]].push(at));
        let mut sources = Vec::from_iter((0..led.len()).filter(|&host| !led[host].is_empty()));
        sources.sort_by_key(|&host| std::cmp::Reverse((led[host].len(), total[host])));
        for source in sources {
            while left > 0 {
                let is_better = |to: usize| {
                    !is_overloaded[to] && (led[to].len() + 1, total[to] + 1) < (led[source].len(), total[source])
                };
                let is_hopeful = (0..led.len()).any(is_better);
                let Some(chain) = is_hopeful.then(|| find_chain(source, &led, groups, &is_better)).flatten() else {
                    break;
                };
                for (at, to) in chain {
                    let from = groups[at].nodes[0];
                    led[from].retain(|led| *led != at);
                    led[to].push(at);
                    (total[from], total[to]) = (total[from] - 1, total[to] + 1);
                    groups[at].transfer(to);
                }
                left -= 1;
            }
        }
    }
}

/// Returns a shortest chain from `source` to a better node, as groups with their new leaders.
fn find_chain(
    source: usize,
    led: &[Vec<usize>],
    groups: &[Group],
    is_better: &dyn Fn(usize) -> bool,
) -> Option<Vec<(usize, usize)>> {
    let (mut reached_by, mut queue) = (vec![None; led.len()], VecDeque::from([source]));
    while let Some(host) = queue.pop_front() {
        if is_better(host) {
            let last = reached_by[host].map(|at| (at, host));
            let earlier =
                |&(at, _): &(usize, usize)| reached_by[groups[at].nodes[0]].map(|it| (it, groups[at].nodes[0]));
            return Some(std::iter::successors(last, earlier).collect());
        }
        for &at in led[host].iter().filter(|&&at| !groups[at].is_busy()) {
            for to in groups[at].successors().filter(|to| *to != source) {
                if reached_by[to].is_none() {
                    reached_by[to] = Some(at);
                    queue.push_back(to);
                }
            }
        }
    }
    None
}
