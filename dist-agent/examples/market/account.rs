//! A login. The key is the email address, and a constructor fails if its agent exists, so each address has one owner.

#[dist_agent::agent("account")]
pub mod agent {
    use dist_agent::Context;

    use super::super::customer::Customer;

    pub struct Account {
        credentials: Credentials,
    }

    pub struct Credentials {
        pub customer: String,
        pub salt: Vec<u8>,
        pub password_hash: Vec<u8>,
    }

    impl Account {
        #[internal]
        pub fn open(cx: &mut Context<Self>, credentials: Credentials) -> Self {
            let email = cx.id().key().into();
            cx.to::<Customer>(&credentials.customer).open(email).atomic();
            Self { credentials }
        }

        #[internal]
        pub fn close(&mut self, cx: &mut Context<Self>) {
            cx.erase();
        }

        /// The query is internal, so no HTTP client can call it, not even an admin.
        #[internal]
        pub fn credentials(&self) -> Credentials {
            self.credentials.clone()
        }
    }
}
