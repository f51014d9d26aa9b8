//! Tests that JSON with a former name is refused if the value has a new meaning, even after its version is retired.

use std::time::Duration;

use serde::de::DeserializeOwned;
use serde_json::{from_value, json};

use super::retiring::convert;
use super::versions::restart_each;
use crate::in_process::{Site, registry, stop_all};

#[dist_agent::agent("club")]
mod in_euros {
    #[derive(Default)]
    pub struct Club {
        cents: u64,
    }

    impl Club {
        pub fn donate(&mut self, euros: u64) -> u64 {
            self.cents += euros * 100;
            self.cents
        }

        pub fn pay(&mut self, amount: u64) {
            self.cents += amount * 100;
        }
    }
}

macro_rules! in_cents {
    ($module:ident $($options:tt)*) => {
        #[dist_agent::agent("club" $($options)*)]
        mod $module {
            #[derive(Default)]
            pub struct Club { cents: u64 }

            impl Club {
                pub fn donate(
                    &mut self,
                    #[was("euros")]
                    #[changed(2, from = u64, with = |euros| euros * 100, back = |cents| Some(cents / 100))]
                    cents: u64,
                ) -> u64 {
                    self.cents += cents;
                    self.cents
                }

                #[was("pay")]
                pub fn pay_cents(
                    &mut self,
                    #[changed(2, from = u64, with = |euros| euros * 100, back = |cents| Some(cents / 100))] amount: u64,
                ) {
                    self.cents += amount;
                }
            }
        }
    };
}

in_cents!(marked);
in_cents!(retired, oldest = 2);

#[test]
fn json_refuses_the_former_name_of_an_argument_or_method_with_a_new_meaning() {
    fn check<Command: DeserializeOwned>() {
        let parse = |call: serde_json::Value| from_value::<Command>(call).map(drop).map_err(|error| error.to_string());
        assert!(parse(json!({"donate": {"euros": 5}})).unwrap_err().contains("unknown field `euros`"));
        assert!(parse(json!({"pay": {"amount": 5}})).unwrap_err().contains("unknown variant `pay`"));
        assert_eq!(parse(json!({"donate": {"cents": 500}})), Ok(()));
        assert_eq!(parse(json!({"pay_cents": {"amount": 500}})), Ok(()));
    }
    check::<marked::ClubCommand>();
    check::<retired::ClubCommand>();
}

#[tokio::test(start_paused = true)]
async fn a_program_may_keep_changed_for_a_retired_version() {
    let site = Site::new(3, 1).on_disk();
    let mut nodes = site.start_all(|_| registry::<marked::Club>()).await;
    assert_eq!(nodes[0].agents.get::<in_euros::Club>("default", "c").unwrap().donate(5).await, Ok(500));
    assert!(convert(&nodes[0].agents, "club", true).await.unwrap().retired);
    restart_each(&site, &mut nodes, registry::<retired::Club>).await;
    let club = nodes[0].agents.get::<retired::Club>("default", "c").unwrap();
    assert_eq!(club.donate(500).timeout(Duration::from_secs(30)).await, Ok(1_000));
    stop_all(nodes).await;
}
