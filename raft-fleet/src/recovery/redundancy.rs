//! Checks whether groups have all their replicas, according to their leaders. Stop or remove a node only if no group is
//! missing a replica. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use crate::cluster::{CLUSTER_GROUP, CLUSTER_INCARNATION, Cluster, GroupPhase};
use crate::messages::{MembersSeen, StoppedAt};

/// How long a caller waits for a replica that is [copying](ReplicaProblem::Copying), but gets no further entries. A
/// large snapshot takes minutes, and its entries count only at its end. The copy itself has no time limit.
pub const MAX_COPY_WAIT: Duration = Duration::from_secs(30 * 60);

/// The replicas of a group, as its leader sees them.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupReplicas {
    /// The name of the group. The cluster's own group is named `cluster`.
    pub name: String,
    /// The nodes that are assigned a replica of the group. A node cannot run the replica if its program does not know
    /// the group's type. Such a node is listed only if it already stores a replica.
    pub places: Vec<String>,
    /// The members of the group; empty if no leader has reported them.
    pub replicas: Vec<ReplicaInfo>,
    /// Whether the membership is stable, which means that no membership change is in progress.
    pub is_settled: bool,
}

/// A replica of a group.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReplicaInfo {
    /// The name of its node.
    pub node: String,
    /// Whether its node was removed, or has lost the disk or memory that held the replica.
    pub is_lost: bool,
    /// Whether the replica is a voter.
    pub votes: bool,
    /// Whether the replica is running, according to its own node.
    pub runs: bool,
    /// Whether the replica answers its leader.
    pub answers: bool,
    /// The number of log entries that the replica has received.
    pub entries: u64,
    /// Whether the replica has all entries that the leader had a moment ago.
    pub has_caught_up: bool,
    /// Whether the disk of its node hangs, or is full.
    pub is_disk_hung: bool,
}

/// Why one of a group's assigned replicas is missing or unreliable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReplicaProblem {
    /// No node reports that it leads the group.
    NoLeader,
    /// The node has no replica, or has lost the disk or memory that held it.
    NoReplica,
    /// The replica does not answer its leader.
    Silent,
    /// The replica is still copying the log.
    Copying {
        /// The number of entries that it has copied.
        entries: u64,
    },
    /// The replica is not a voter yet, or a membership change is still in progress.
    NoVote,
    /// The replica is a voter, but the group also still has a voter whose data is lost. The group must first remove
    /// that voter.
    LostVoter,
    /// The node has the replica's data but does not run the replica, for instance because the node's program is too
    /// old.
    Stopped,
    /// The node's disk hangs or is full, so the replica cannot store entries.
    DiskHung,
}

impl GroupReplicas {
    /// Returns why the group cannot rely on a replica on `node`. Returns `None` if that replica is healthy, or if
    /// `node` is not assigned a replica.
    pub fn lack_on(&self, node: &str) -> Option<ReplicaProblem> {
        if !self.places.iter().any(|place| place == node) {
            return None;
        }
        if self.replicas.is_empty() {
            return Some(ReplicaProblem::NoLeader);
        }
        let here = self.replicas.iter().filter(|replica| replica.node == node && !replica.is_lost);
        match here.max_by_key(|replica| replica.votes) {
            None => Some(ReplicaProblem::NoReplica),
            Some(replica) if !replica.runs => Some(ReplicaProblem::Stopped),
            Some(replica) if replica.is_disk_hung => Some(ReplicaProblem::DiskHung),
            Some(replica) if !replica.answers => Some(ReplicaProblem::Silent),
            Some(replica) if !replica.has_caught_up => Some(ReplicaProblem::Copying { entries: replica.entries }),
            Some(replica) if !replica.votes || !self.is_settled => Some(ReplicaProblem::NoVote),
            Some(_) if self.replicas.iter().any(|other| other.votes && other.is_lost) => {
                Some(ReplicaProblem::LostVoter)
            }
            Some(_) => None,
        }
    }

    /// Returns each assigned node whose replica is missing or unreliable, together with the problem.
    pub fn lacking(&self) -> impl Iterator<Item = (&str, ReplicaProblem)> {
        self.places.iter().filter_map(|place| Some((place.as_str(), self.lack_on(place)?)))
    }

    /// Returns how many more nodes may fail now, whichever they are, while the group keeps a majority of voters that
    /// answer and have caught up.
    pub fn tolerated_failures(&self) -> usize {
        let voters = || self.replicas.iter().filter(|replica| replica.votes);
        let healthy = voters().filter(|voter| voter.runs && voter.answers && voter.has_caught_up && !voter.is_lost);
        // During a change of members, the group also needs a majority among its voters without the newest one.
        let majority = (voters().count() + usize::from(!self.is_settled)) / 2 + 1;
        healthy.filter(|voter| !voter.is_disk_hung).count().saturating_sub(majority)
    }

    /// Whether the group may need the data on `node` to regain its majority. This is true if `node` holds a voting
    /// replica, and at most half of all voters answer. If the group's members are unknown, this is true for every node
    /// that is assigned a replica.
    pub fn needs(&self, node: &str) -> bool {
        if self.replicas.is_empty() {
            return self.places.iter().any(|place| place == node);
        }
        let voters = || self.replicas.iter().filter(|replica| replica.votes);
        let is_there = voters().any(|replica| replica.node == node && !replica.is_lost);
        is_there && voters().filter(|replica| replica.answers).count() * 2 <= voters().count()
    }
}

impl fmt::Display for ReplicaProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoLeader => f.write_str("has no leader"),
            Self::NoReplica => f.write_str("has no replica there yet"),
            Self::Stopped => f.write_str("its replica is not running; see that node's log for the reason"),
            Self::DiskHung => f.write_str("waits for a disk that hangs, or is full"),
            Self::Silent => f.write_str("its replica does not answer"),
            Self::Copying { entries } => write!(f, "its replica is catching up, and has {entries} entries"),
            Self::NoVote => f.write_str("its replica does not vote yet"),
            Self::LostVoter => f.write_str("a lost replica still votes"),
        }
    }
}

/// The reports of all nodes that answered.
#[derive(Debug, Clone, Default)]
pub(crate) struct MemberSurvey {
    /// The members of each group, as its latest leader sees them.
    groups: BTreeMap<String, MembersSeen>,
    /// The nodes that answered. Several processes may claim the same node name. Only the answer of the process that is
    /// registered in the cluster counts.
    pub(crate) answering: BTreeSet<String>,
    /// The stopped replicas, each with the name of its node. Each node reports its own stopped replicas.
    pub(crate) stopped: BTreeSet<(String, StoppedAt)>,
    /// The nodes whose disks hang.
    pub(crate) hung: Vec<String>,
}

impl MemberSurvey {
    /// Adds the report of a leader. If two nodes claim to lead a group, the report with the later term wins.
    pub(crate) fn learn(&mut self, group: MembersSeen) {
        let known = self.groups.get(&group.group).map(|known| (known.incarnation, known.term));
        if known < Some((group.incarnation, group.term)) {
            self.groups.insert(group.group.clone(), group);
        }
    }

    /// Marks stopped replicas as not answering, because a leader may not have noticed yet that one of its members has
    /// stopped.
    pub(crate) fn silence_stopped(&mut self) {
        for group in self.groups.values_mut() {
            for member in &mut group.members {
                member.answers &= !is_stopped(&self.stopped, &member.node, &group.group, group.incarnation);
            }
        }
    }

    /// Whether some voter answers its leader, but is still missing entries that the leader had in the survey `earlier`.
    pub(crate) fn is_behind(&self, earlier: &Self) -> bool {
        let entries = |group: &str| earlier.groups.get(group).map_or(0, |group| group.entries);
        let lacks = |group: &MembersSeen| {
            let had = entries(&group.group);
            group.members.iter().any(|member| member.votes && member.answers && member.entries < had)
        };
        self.groups.values().any(lacks)
    }
}

fn is_stopped(stopped: &BTreeSet<(String, StoppedAt)>, node: &str, group: &str, incarnation: u64) -> bool {
    stopped.contains(&(node.to_owned(), StoppedAt { group: group.to_owned(), incarnation }))
}

/// Returns the replicas of all groups, starting with the cluster group. The assigned nodes come from the cluster's
/// state, and the members come from the survey `now`. A replica has caught up if it has all entries that its leader had
/// in the survey `before`.
pub(crate) fn all_replicas(
    cluster: &Cluster,
    cluster_voters: u32,
    before: &MemberSurvey,
    now: &MemberSurvey,
) -> Vec<GroupReplicas> {
    let of = |name: &str, incarnation: u64, places: Vec<&str>| {
        let seen = now.groups.get(name).filter(|seen| seen.incarnation == incarnation);
        let wanted = before.groups.get(name).or(seen).map_or(0, |seen| seen.entries);
        let replicas = seen.into_iter().flat_map(|seen| &seen.members).map(|member| ReplicaInfo {
            node: member.node.clone(),
            runs: !is_stopped(&now.stopped, &member.node, name, incarnation),
            is_lost: cluster.node(&member.node).is_none_or(|record| record.node_id != member.node_id),
            votes: member.votes,
            answers: member.answers && now.answering.contains(&member.node),
            entries: member.entries,
            has_caught_up: member.entries >= wanted,
            is_disk_hung: now.hung.contains(&member.node),
        });
        GroupReplicas {
            name: name.to_owned(),
            places: places.into_iter().map(str::to_owned).collect(),
            replicas: replicas.collect(),
            is_settled: seen.is_some_and(|seen| seen.is_settled),
        }
    };
    let founded = cluster.groups().filter(|(_, group)| !matches!(group.phase, GroupPhase::Forming { .. }));
    let groups = founded.map(|(name, group)| {
        let (mut places, unable) = (cluster.places(name, group.replicas), cluster.assigned_without_type(name, group));
        // A node cannot run a replica if its program does not know the group's type. Expect a replica on such a node
        // only if the node already stores one.
        places.retain(|place| !unable.contains(place) || is_stopped(&now.stopped, place, name, group.incarnation));
        of(name, group.incarnation, places)
    });
    std::iter::once(of(CLUSTER_GROUP, CLUSTER_INCARNATION, cluster.voters(cluster_voters))).chain(groups).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a group from text. Each replica is written as `node:flags`, with the flags `v` (votes), `a` (answers),
    /// `c` (caught up), `l` (lost), `h` (hung) and `s` (stopped).
    fn group(places: &str, replicas: &str) -> GroupReplicas {
        let replica = |word: &str| {
            let (node, is) = word.split_once(':').unwrap();
            ReplicaInfo {
                node: node.to_owned(),
                is_lost: is.contains('l'),
                runs: !is.contains('s'),
                votes: is.contains('v'),
                answers: is.contains('a'),
                entries: 7,
                has_caught_up: is.contains('c'),
                is_disk_hung: is.contains('h'),
            }
        };
        GroupReplicas {
            name: "g".to_owned(),
            places: places.split_whitespace().map(str::to_owned).collect(),
            replicas: replicas.split_whitespace().map(replica).collect(),
            is_settled: true,
        }
    }

    #[test]
    fn a_healthy_replica_votes_has_caught_up_and_has_its_data() {
        let table = [
            ("all is well", "n1:vac n2:vac n3:vac", None),
            ("another replica does not answer", "n1:vac n2:vac n3:v", None),
            ("there is no leader", "", Some(ReplicaProblem::NoLeader)),
            ("n1's replica was never created", "n2:vac n3:vac", Some(ReplicaProblem::NoReplica)),
            ("n1's data directory was lost", "n1:vl n2:vac n3:vac", Some(ReplicaProblem::NoReplica)),
            ("the new replica lags", "n1:vl n1:a n2:vac n3:vac", Some(ReplicaProblem::Copying { entries: 7 })),
            ("n1's new replica does not vote yet", "n1:vl n1:ac n2:vac n3:vac", Some(ReplicaProblem::NoVote)),
            ("n1's lost and new replicas both vote", "n1:vl n1:vac n2:vac n3:vac", Some(ReplicaProblem::LostVoter)),
            (
                "n1 restarted, and lacks later entries",
                "n1:va n2:vac n3:vac",
                Some(ReplicaProblem::Copying { entries: 7 }),
            ),
            ("n1's replica does not answer", "n1:vc n2:vac n3:vac", Some(ReplicaProblem::Silent)),
            ("n1's disk hangs", "n1:vach n2:vac n3:vac", Some(ReplicaProblem::DiskHung)),
            ("n1's replica is not running", "n1:vcs n2:vac n3:vac", Some(ReplicaProblem::Stopped)),
        ];
        for (what, replicas, lack) in table {
            assert_eq!(group("n1 n2 n3", replicas).lack_on("n1"), lack, "{what}");
        }
        assert_eq!(group("n2 n3 n4", "").lack_on("n1"), None, "n1 is not assigned a replica");
        let changing = GroupReplicas { is_settled: false, ..group("n1", "n1:vac") };
        assert_eq!(changing.lack_on("n1"), Some(ReplicaProblem::NoVote));
        let all = group("n1 n2 n3", "n1:vac n2:vac");
        assert_eq!(all.lacking().collect::<Vec<_>>(), [("n3", ReplicaProblem::NoReplica)]);
    }

    #[test]
    fn only_healthy_voters_beyond_the_majority_may_fail() {
        let table = [
            ("", 0),
            ("a:vac b:vac", 0),
            ("a:vac b:vac c:vac", 1),
            ("a:vac b:vac c:vach", 0),
            ("a:vac b:vac c:vac d:vac e:ac", 1),
            ("a:vac b:vac c:vac d:vac e:vac", 2),
            ("a:vac b:vac c:vac d:vac e:vc", 1),
            ("a:vac b:vac c:vac d:va e:vacl", 0),
        ];
        for (replicas, tolerated) in table {
            assert_eq!(group("a b c d e", replicas).tolerated_failures(), tolerated, "{replicas}");
        }
        let growing = GroupReplicas { is_settled: false, ..group("a b c d e", "a:vac b:vac c:vac d:vac e:vac") };
        assert_eq!(growing.tolerated_failures(), 1);
    }

    #[test]
    fn a_group_without_its_majority_needs_the_node_that_may_bring_it_back() {
        let table = [
            ("the others are a majority", "n1:v n2:va n3:va", false),
            ("n1 has one of two voters", "n1:v n2:va", true),
            ("n2 is still catching up", "n1:v n2:a n3:va", true),
            ("n1's data directory is lost anyway", "n1:vl n2:va", false),
            ("n1 has no replica", "n2:v n3:va", false),
            ("n1's replica is not a voter", "n1: n2:v n3:va", false),
            ("without a leader, the members are unknown", "", true),
        ];
        for (what, replicas, needs) in table {
            assert_eq!(group("n1 n2 n3", replicas).needs("n1"), needs, "{what}");
        }
    }
}
