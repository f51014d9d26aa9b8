//! Assembles the node from the market's agents, job, routes and sinks.

use dist_agent::{Node, NodeBuilder};

use super::{account::Account, customer::Customer, event::Event, office::Office, order::Order};
use super::{login, routes, sinks, types::SHOP};

pub const EACH_NIGHT: (&str, &str) = ("0 3 * * *", "Europe/Berlin");

pub fn builder() -> NodeBuilder {
    let node = Node::builder()
        .agent::<Account>()
        .agent::<Customer>()
        .agent::<Event>()
        .show_state::<Event>()
        .agent::<Order>()
        .agent::<Office>()
        .job::<Office>("report", (SHOP, "main"), EACH_NIGHT, |office| office.nightly())
        .router(|node| routes::for_operators().with_state(node))
        .public_router(|node| routes::router().merge(login::router()).with_state(node));
    sinks::add_to(node)
}
