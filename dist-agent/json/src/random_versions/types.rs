//! Random types in five versions each. `generator.rs` writes this file.

pub mod family_0_version_1 {
    dist_agent::messages! {
        pub struct Part {
            pub field0: Vec<u16>,
            pub field4: u64,
        }
        pub enum Kind {
            Kind0 {
                field0: u64,
                field1: Option<Part>,
                field2: Vec<u16>,
            },
        }
        pub struct State {
            pub field0: u8,
        }
    }
}

pub mod family_0_version_2 {
    dist_agent::messages! {
        pub struct Part {
            #[since(2, default = 7)]
            pub field3: u8,
            pub field0: Vec<u16>,
            pub field4: u64,
        }
        pub enum Kind {
            Kind0 {
                field0: u64,
                field1: Option<Part>,
                field2: Vec<u16>,
            },
        }
        pub struct State {
            pub field0: u8,
            #[since(2, default = (9, true))]
            pub field1: (u32, bool),
        }
    }
}

pub mod family_0_version_3 {
    dist_agent::messages! {
        pub struct Part {
            #[since(2, default = 7)]
            pub field3: u8,
            pub field0: Vec<u16>,
            pub field4: u64,
        }
        pub enum Kind {
            Kind0 {
                field0: u64,
                field1: Option<Part>,
                field2: Vec<u16>,
            },
        }
        pub struct State {
            pub field0: u8,
            #[since(2, default = (9, true))]
            pub field1: (u32, bool),
        }
    }
}

pub mod family_0_version_4 {
    dist_agent::messages! {
        pub struct Part {
            #[since(2, default = 7)]
            pub field3: u8,
            #[since(4)]
            pub field1: Option<String>,
            #[since(4, default = "new".to_owned())]
            pub field2: String,
            pub field0: Vec<u16>,
            pub field4: u64,
            #[since(4, default = "new".to_owned())]
            pub field5: String,
        }
        pub enum Kind {
            #[since(4)]
            Kind2 {
                field0: Box<Part>,
            },
            #[since(4)]
            Kind3 {
            },
            Kind0 {
                field0: u64,
                field1: Option<Part>,
                field2: Vec<u16>,
            },
            #[since(4)]
            Kind5 {
                field1: (u32, bool),
                field0: Vec<u16>,
            },
        }
        pub struct State {
            pub field0: u8,
            #[since(2, default = (9, true))]
            pub field1: (u32, bool),
            #[since(4)]
            pub field2: i16,
        }
    }
}

pub mod family_0_version_5 {
    dist_agent::messages! {
        pub struct Part {
            #[since(2, default = 7)]
            pub field3: u8,
            #[since(4)]
            pub field1: Option<String>,
            #[since(4, default = "new".to_owned())]
            pub field2: String,
            pub field0: Vec<u16>,
            pub field4: u64,
            #[since(4, default = "new".to_owned())]
            pub field5: String,
        }
        pub enum Kind {
            #[since(5)]
            Kind4 {
                field2: Option<String>,
                field1: Vec<u16>,
                field0: bool,
            },
            #[since(5)]
            Kind1 {
                field1: std::collections::BTreeMap<String, Part>,
                field0: String,
                field2: Part,
            },
            #[since(4)]
            Kind2 {
                field0: Box<Part>,
            },
            #[since(4)]
            Kind3 {
            },
            Kind0 {
                field0: u64,
                field1: Option<Part>,
                field2: Vec<u16>,
            },
            #[since(4)]
            Kind5 {
                field1: (u32, bool),
                field0: Vec<u16>,
            },
        }
        pub struct State {
            pub field0: u8,
            #[since(2, default = (9, true))]
            pub field1: (u32, bool),
            #[since(4)]
            pub field2: i16,
        }
    }
}

pub mod family_1_version_1 {
    dist_agent::messages! {
        pub struct Part {
            pub field0: (u32, bool),
        }
        pub enum Kind {
            Kind0 {
                field0: u8,
            },
            Kind1 {
            },
        }
        pub struct State {
            pub field1: i16,
            pub field0: Vec<Part>,
        }
    }
}

pub mod family_1_version_2 {
    dist_agent::messages! {
        pub struct Part {
            pub field0: (u32, bool),
            #[since(2, default = 1 << 40)]
            pub field2: u64,
            #[since(2, default = "new".to_owned())]
            pub field3: String,
        }
        pub enum Kind {
            Kind0 {
                field0: u8,
            },
            Kind1 {
            },
        }
        pub struct State {
            pub field1: i16,
            pub field0: Vec<Part>,
        }
    }
}

pub mod family_1_version_3 {
    dist_agent::messages! {
        pub struct Part {
            pub field0: (u32, bool),
            #[since(2, default = 1 << 40)]
            pub field2: u64,
            #[since(2, default = "new".to_owned())]
            pub field3: String,
        }
        pub enum Kind {
            Kind0 {
                field0: u8,
            },
            Kind1 {
            },
            #[since(3)]
            Kind3 {
                field0: u64,
            },
        }
        pub struct State {
            #[since(3, default = 7)]
            pub field2: u8,
            pub field1: i16,
            pub field0: Vec<Part>,
        }
    }
}

pub mod family_1_version_4 {
    dist_agent::messages! {
        pub struct Part {
            pub field0: (u32, bool),
            #[since(4)]
            pub field1: u64,
            #[since(2, default = 1 << 40)]
            pub field2: u64,
            #[since(2, default = "new".to_owned())]
            pub field3: String,
            #[since(4, default = true)]
            pub field4: bool,
            #[since(4, default = 7)]
            pub field5: u8,
        }
        pub enum Kind {
            Kind0 {
                field0: u8,
            },
            Kind1 {
            },
            #[since(3)]
            Kind3 {
                field0: u64,
                #[since(4)]
                field1: Option<Part>,
            },
        }
        pub struct State {
            #[since(3, default = 7)]
            pub field2: u8,
            pub field1: i16,
            pub field0: Vec<Part>,
        }
    }
}

pub mod family_1_version_5 {
    dist_agent::messages! {
        pub struct Part {
            pub field0: (u32, bool),
            #[since(4)]
            pub field1: u64,
            #[since(2, default = 1 << 40)]
            pub field2: u64,
            #[since(2, default = "new".to_owned())]
            pub field3: String,
            #[since(4, default = true)]
            pub field4: bool,
            #[since(4, default = 7)]
            pub field5: u8,
        }
        pub enum Kind {
            Kind0 {
                field0: u8,
                #[since(5)]
                field1: u64,
            },
            Kind1 {
            },
            #[since(5)]
            Kind2 {
                field0: (u32, bool),
            },
            #[since(3)]
            Kind3 {
                field0: u64,
                #[since(4)]
                field1: Option<Part>,
            },
        }
        pub struct State {
            #[since(3, default = 7)]
            pub field2: u8,
            pub field1: i16,
            pub field0: Vec<Part>,
        }
    }
}
