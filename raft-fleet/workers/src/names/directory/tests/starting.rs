//! Tests a cluster whose nodes begin to serve one after another.

use super::*;

#[test]
fn the_first_node_that_serves_registers_no_name_before_the_starting_nodes_can_copy_it() {
    for others_are_reachable in [true, false] {
        let mut nodes = Cluster::without_list(Mode::Consistent, 3);
        nodes.decide(&[]);
        nodes.list.members[1..].iter_mut().for_each(|member| (member.serves, member.is_starting) = (false, true));
        nodes.list(&[0, 1, 2]);
        let name = (0..).map(|number| format!("a{number}")).find(|name| Cluster::new(3).registrar(name) == 0).unwrap();
        let ticket = nodes.begin(0, Call::Register { name: (*name).into(), args: [].into() });
        nodes.pass(Duration::from_secs(3));
        assert_eq!(nodes.answers.get(&ticket), None);
        if others_are_reachable {
            nodes.list.members.iter_mut().for_each(|member| (member.serves, member.is_starting) = (true, false));
            nodes.list(&[0, 1, 2]);
            nodes.crash(&[0]);
        } else {
            nodes.crash(&[1, 2]);
        }
        nodes.pass(Duration::from_secs(3));
        assert!(nodes.answers.contains_key(&ticket) && nodes.find(&name).is_some());
    }
}
