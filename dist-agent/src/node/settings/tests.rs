//! Tests of the command line.

use super::*;

fn parse(line: &str) -> Result<CommandLine, clap::Error> {
    CommandLine::try_parse_from(line.split_whitespace())
}

fn node(line: &str) -> NodeArgs {
    match parse(&format!("dist-agent node {line}")).unwrap().command {
        Command::Node(args) => *args,
        other => panic!("{other:?}"),
    }
}

#[test]
fn all_settings_of_a_node_can_be_given_as_flags() {
    let args = node(
        "--name n1 --zone z1 --listen 127.0.0.1:7101 --http [::1]:8101 --data-dir d --seed 127.0.0.1:7101 \
         --seed 127.0.0.1:7102 --bootstrap-expect 3 --dev-tls t --advertise 10.0.0.1:7101 --tick-interval 250ms \
         --sleep-after 2s --stop-delay 5s --threads one --log-format json --replace",
    );
    assert_eq!((args.name.as_str(), args.zone.as_str()), ("n1", "z1"));
    assert_eq!(args.http.address.to_string(), "[::1]:8101");
    assert_eq!(args.others.bootstrap_expect, Some(3));
    assert_eq!(args.agents().unwrap().tick_interval(), Duration::from_millis(250));
    assert_eq!(args.sleep_after, SleepAfter(Some(Duration::from_secs(2))));
    assert_eq!(args.stop_delay, Duration::from_secs(5));
    assert_eq!((args.threads, args.log_format), (Threads::One, LogFormat::Json));
    assert!(args.replace && !args.is_alone());
}

#[test]
fn an_app_changes_the_defaults_for_memory_and_stopping() {
    let stop_seconds = |args: &NodeArgs| args.agents().unwrap().sink_stop_timeout().as_secs();
    let (plain, with_app) = (node("--name n1 --memory"), node("--name n1 --memory --app a"));
    assert_eq!((stop_seconds(&plain), plain.app.memory_for_node(768 << 20)), (10, 768 << 20));
    assert_eq!((stop_seconds(&with_app), with_app.app.memory_for_node(768 << 20)), (30, 512 << 20));
    assert_eq!(with_app.app.memory_for_node(200 << 20), 100 << 20);

    let given = node("--name n1 --memory --app a --sink-stop-timeout 1s --max-memory 1GiB --app-timeout never");
    assert_eq!((stop_seconds(&given), given.max_memory(), given.app.pool(0).unwrap().timeout), (1, 1 << 30, None));
}

#[test]
fn the_published_http_address_is_reachable() {
    let table = [
        ("", "127.0.0.1:9"),
        ("--http 10.0.0.1:9", "10.0.0.1:9"),
        ("--listen 10.0.0.1:7101 --http 0.0.0.0:9", "10.0.0.1:9"),
        ("--listen 0.0.0.0:7101 --advertise 10.0.0.2:1 --http [::]:9", "10.0.0.2:9"),
        ("--listen n1:7101 --http 0.0.0.0:9", "n1:9"),
        ("--http 0.0.0.0:9 --advertise-http n1.example.org:443", "n1.example.org:443"),
        ("--http 127.0.0.1:9 --advertise-http [2001:db8::1]:443", "[2001:db8::1]:443"),
    ];
    for (flags, expected) in table {
        let args = node(&format!("--name n1 --memory {flags}"));
        assert_eq!(args.published_http(SocketAddr::new(args.http.address.ip(), 9)), expected, "{flags}");
    }
    for wrong in ["0.0.0.0:1", "[::]:1", "10.0.0.1:0", "n1", "http://n1:1", "_a._udp.corp"] {
        let refused = parse(&format!("dist-agent node --name n1 --memory --advertise-http {wrong}"));
        assert_eq!(refused.unwrap_err().exit_code(), 2, "{wrong}");
    }
}

#[test]
fn a_single_node_needs_a_name_and_a_storage_setting() {
    assert!(node("--name n1 --memory").is_alone());
    assert!(parse("dist-agent node --memory").is_err());
    assert!(parse("dist-agent node --name n1").is_err());
}

#[test]
fn wrong_flags_are_usage_errors() {
    let wrong = [
        "--name n1 --memory --data-dir d",
        "--name n1 --memory --bootstrap-expect 3",
        "--name n1 --memory --seed 127.0.0.1:1 --bootstrap-expect 0",
        "--name n1 --memory --tls-dir a --dev-tls b",
        "--name n1 --memory --tick-interval 0s",
        "--name n1 --memory --tick-interval 1",
        "--name n1 --memory --tick-interval 99999999999999999999h",
        "--name n1 --memory --max-data 0MiB",
        "--name n1 --memory --max-memory 0MiB",
        "--name n1 --memory --replicas 4",
        "--name n1 --memory --app-runners 1",
        "--name n1 --memory --app-timeout 0s",
        "--name n1 --memory --app-max-growth 1MiB",
        "--name n/1 --memory",
        "--name n1 --memory --listen nowhere",
        "--name n1 --memory --unknown",
        "--name n1 --memory --log-format xml",
    ];
    for line in wrong {
        let error = parse(&format!("dist-agent node {line}")).unwrap_err();
        assert_eq!(error.exit_code(), 2, "{line}");
    }
    assert_eq!(parse("dist-agent").unwrap_err().exit_code(), 2);
    assert_eq!(parse("dist-agent --help").unwrap_err().exit_code(), 0);
}

#[test]
fn generate_the_tables_of_flags() {
    use clap::CommandFactory as _;
    let command = CommandLine::command();
    let flags =
        Vec::from_iter(command.find_subcommand("node").unwrap().get_arguments().filter(|flag| !flag.is_hide_set()));
    let sections = Vec::from_iter(flags.chunk_by(|one, next| one.get_help_heading() == next.get_help_heading()));
    assert_eq!(sections.len(), testkit::page("docs/reference/settings.md").matches("<!-- generated:").count());
    for section in sections {
        let heading = section[0].get_help_heading().unwrap_or("The node");
        let rows = section.iter().map(|flag| row_of(flag));
        testkit::generated_table("docs/reference/settings.md", heading, ["flag", "default", "meaning"], rows);
    }
}

fn row_of(flag: &clap::Arg) -> [String; 3] {
    let form = flag.get_value_names().filter(|_| flag.get_action().takes_values());
    let usage =
        format!("`--{}{}`", flag.get_long().unwrap(), form.map_or(String::new(), |form| format!(" {}", form[0])));
    let default = match flag.get_default_values() {
        [default] if !default.is_empty() => format!("`{}`", default.display()),
        _ if flag.is_required_set() => "required".to_owned(),
        _ => String::new(),
    };
    let values = flag.get_possible_values();
    let choices = values.iter().filter_map(|value| Some(format!("<br>`{}`: {}.", value.get_name(), value.get_help()?)));
    let help = flag.get_help().unwrap().to_string();
    let words = help.split(' ').map(|word| match word.trim_end_matches([',', '.', ':']) {
        other if other.starts_with("--") => word.replace(other, &format!("`{other}`")),
        _ => word.to_owned(),
    });
    [usage, default, format!("{}.{}", Vec::from_iter(words).join(" "), String::from_iter(choices))]
}

#[test]
fn the_manual_names_every_command_of_ctl() {
    use clap::CommandFactory as _;
    let page = testkit::page("docs/reference/commands.md");
    let command = CommandLine::command();
    for command in command.find_subcommand("ctl").unwrap().get_subcommands() {
        let name = format!("`ctl {}", command.get_name());
        assert!(page.contains(&format!("{name} ")) || page.contains(&format!("{name}`")), "{name}");
    }
}

#[test]
fn the_console_has_every_command_of_ctl() {
    use clap::CommandFactory as _;
    use dist_agent_dev::command::{CTL_NAMES, parse};
    let command = CommandLine::command();
    let names: Vec<_> = command.find_subcommand("ctl").unwrap().get_subcommands().map(|one| one.get_name()).collect();
    for name in &names {
        let error = parse(name).err().map(|error| error.to_string());
        assert!(!error.is_some_and(|error| error.contains("no command is named")), "{name}");
    }
    assert!(CTL_NAMES.iter().all(|name| names.contains(name)));
}

#[test]
fn a_replica_is_named_by_the_digits_that_are_printed() {
    let replica = |id: &str| parse(&format!("dist-agent wal inspect d --replica {id} --output json"));
    let Command::Wal(args) = replica("00000000000000ff").unwrap().command else { panic!() };
    let WalCommand::Inspect { replica: Some(id), .. } = args.command else { panic!() };
    assert_eq!((id.get(), args.output), (255, Output::Json));
    for wrong in ["0", "x", "-1", "11112222333344445"] {
        assert_eq!(replica(wrong).unwrap_err().exit_code(), 2, "{wrong}");
    }
}

#[test]
fn the_command_line_is_consistent() {
    use clap::CommandFactory as _;
    CommandLine::command().debug_assert();
}
