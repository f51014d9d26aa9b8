//! The daily reports. A handler cannot search, so the sink `revenue` adds up the orders, and answers with the sum.

#[dist_agent::agent("office")]
pub mod agent {
    use std::time::Duration;

    use dist_agent::{Context, List, LogTime};
    use serde_json::json;

    /// A report ends this long before it is made, so that all its payments are stored by then.
    const REPORT_DELAY: Duration = Duration::from_secs(60);
    const REPORTS_PER_PAGE: usize = 31;

    #[derive(Default)]
    pub struct Office {
        closed_until: LogTime,
        reports: List<Report>,
    }

    pub struct Report {
        pub until: LogTime,
        pub cents: u64,
    }

    impl Office {
        /// The method of the nightly job.
        #[internal]
        pub fn nightly(&mut self, cx: &mut Context<Self>) {
            self.close_day(cx);
        }

        /// Orders a report on the time since the last one. An operator may do that at any time.
        pub fn close_day(&mut self, cx: &mut Context<Self>) {
            let period = self.closed_until..cx.now() - REPORT_DELAY;
            cx.deliver("revenue", json!(period).to_string());
            self.closed_until = period.end;
        }

        #[internal]
        pub fn record(&mut self, until: LogTime, cents: u64) {
            self.reports.push(Report { until, cents });
        }

        /// Returns a page of reports, the newest first. For the next page, pass the last number.
        pub fn reports(&self, before: Option<u64>) -> Vec<(u64, Report)> {
            self.reports.newest(before, REPORTS_PER_PAGE)
        }
    }
}
