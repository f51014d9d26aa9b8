//! Tests all stores against one contract, and the bucket against a server with scripted faults.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant, SystemTime};
use std::{fs, thread};

use rafted_value::Backoff;
use ureq::http::Request;

use super::bucket::{Bucket, MAX_ATTEMPTS};
use super::environment::Environment;
use super::http::{Failure, Http};
use super::identity::Identity;
use super::{MAX_OBJECT_BYTES, Memory, Store, open};

fn names(store: &dyn Store, folder: &str) -> Vec<String> {
    store.list(folder).unwrap().into_iter().map(|object| object.name).collect()
}

#[track_caller]
fn assert_fails<T>(result: io::Result<T>, text: &str) {
    let error = result.map(drop).unwrap_err().to_string();
    assert!(error.contains(text) && !error.contains("hush"), "{error}");
}

fn check_contract(store: &dyn Store) {
    assert!(names(store, "").is_empty());
    assert_eq!(store.get("a/b/c").unwrap(), None);
    store.delete("a/b/c").unwrap();
    for (name, text) in [("ab", ""), ("a/d", "old"), ("a/b/c", "deep"), ("a/d", "newer")] {
        store.put(name, text.as_bytes()).unwrap();
        assert_eq!(store.get(name).unwrap().unwrap(), text.as_bytes());
    }
    assert_eq!(names(store, ""), ["a/b/c", "a/d", "ab"]);
    assert_eq!(names(store, "a/"), ["a/b/c", "a/d"]);
    let listed = store.list("a/b/").unwrap().remove(0);
    assert_eq!(listed.bytes, 4);
    assert!(listed.modified > SystemTime::now() - Duration::from_secs(3600));
    for name in ["", "/a", "../a", "a//d"] {
        assert_fails(store.put(name, b""), "relative path");
        assert_fails(store.get(name), "relative path");
        assert_fails(store.delete(name), "relative path");
    }
    assert_fails(store.put("large", &vec![0; MAX_OBJECT_BYTES + 1]), "at most");
    for name in names(store, "") {
        store.delete(&name).unwrap();
    }
    assert!(names(store, "").is_empty());
}

/// Returns these variables. No test can reach the metadata service of a real machine with them.
fn environment(variables: &[(&str, &str)]) -> Environment {
    let all = [("AWS_EC2_METADATA_DISABLED", "true")].into_iter().chain(variables.iter().copied());
    Environment(all.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
}

fn answer(status: u16, body: &str) -> String {
    format!("HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}", body.len())
}

fn refusal(status: u16, code: &str) -> String {
    answer(status, &format!("<Error><Code>{code}</Code><Token-0>hush</Token-0></Error>"))
}

/// Starts a server that sends these answers, and then ends. Returns its URL, and the requests that it has received.
fn serve(answers: Vec<String>) -> (String, Receiver<String>) {
    let (listener, (sender, requests)) = (TcpListener::bind("127.0.0.1:0").unwrap(), channel());
    let url = format!("http://{}", listener.local_addr().unwrap());
    thread::spawn(move || {
        for answer in answers {
            let (mut stream, mut request) = (BufReader::new(listener.accept().unwrap().0), String::new());
            while stream.read_line(&mut request).unwrap() > "\r\n".len() {}
            let length = request.lines().find_map(|line| line.strip_prefix("content-length: "));
            let length: u64 = length.unwrap_or("0").parse().unwrap();
            (&mut stream).take(length).read_to_string(&mut request).unwrap();
            let _ = sender.send(request);
            stream.get_mut().write_all(answer.as_bytes()).unwrap();
        }
    });
    (url, requests)
}

fn without_pauses(variables: &[(&str, &str)]) -> Bucket {
    let mut bucket = Bucket::open("bucket/p", environment(variables)).unwrap();
    bucket.backoff = Backoff::new(Duration::ZERO, Duration::ZERO);
    bucket
}

fn scripted(answers: Vec<String>) -> (Bucket, Receiver<String>) {
    let (url, requests) = serve(answers);
    let variables = [
        ("AWS_ENDPOINT_URL", url.as_str()),
        ("AWS_ACCESS_KEY_ID", "key\r\n"),
        ("AWS_SECRET_ACCESS_KEY", "hush"),
        ("AWS_SESSION_TOKEN", "hush"),
    ];
    (without_pauses(&variables), requests)
}

fn session(key: &str) -> String {
    answer(200, &format!(r#"{{"AccessKeyId": "{key}", "SecretAccessKey": "s", "Token": "t"}}"#))
}

#[test]
fn memory_and_folders_keep_the_contract() {
    check_contract(&Memory::default());
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().join("new/backups");
    let store = open(root.to_str().unwrap()).unwrap();
    check_contract(&*store);
    assert_eq!(fs::read_dir(&root).unwrap().count(), 0);
    store.put("a/b", b"").unwrap();
    assert_fails(store.put("a", b"a failed write leaves no file"), "cannot write");
    assert_eq!(names(&*store, ""), ["a/b"]);
}

#[test]
fn concurrent_users_of_a_folder_see_only_whole_objects() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path().to_str().unwrap()).unwrap();
    let (store, bytes) = (&*store, &vec![7_u8; 100_000]);
    thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(move || {
                for _ in 0..5 {
                    store.put("a/b", bytes).unwrap();
                    assert!(store.get("a/b").unwrap().is_none_or(|read| read == *bytes));
                    assert!(store.list("").unwrap().iter().all(|file| file.name != "a/b" || file.bytes == 100_000));
                    store.delete("a/b").unwrap();
                }
            });
        }
    });
    assert!(names(store, "").is_empty());
}

#[test]
#[ignore = "long"]
fn a_real_bucket_keeps_the_contract_and_lists_over_1000_objects() {
    let Some(server) = testkit::S3Server::start() else { return };
    let at = |path: &str| {
        let variables = server.variables().into_iter().map(|(name, value)| (name.to_owned(), value));
        Bucket::open(path, Environment(variables.collect())).unwrap()
    };
    let (whole, large) = (at("backups"), vec![7_u8; 11 << 20]);
    whole.put("a b+c", &large).unwrap();
    check_contract(&at("backups/a b+/"));
    assert!(whole.get("a b+c").unwrap() == Some(large));
    let many: Vec<_> = (0..1005).map(|number| format!("many/{number:04}")).collect();
    for name in many.iter().rev() {
        whole.put(name, b"1").unwrap();
    }
    assert_eq!(names(&whole, "many/"), many);
    assert_fails(at("missing").get("a"), "create the bucket");
}

#[test]
fn locations_and_variables_select_the_address() {
    let url = |path: &str, variables: &[(&str, &str)]| {
        Bucket::open(path, environment(variables)).map(|bucket| bucket.address.base_url().to_string())
    };
    let empty = [("AWS_ENDPOINT_URL", ""), ("AWS_REGION", " "), ("AWS_DEFAULT_REGION", "eu-west-1")];
    assert_eq!(url("b/p", &empty).unwrap(), "https://b.s3.eu-west-1.amazonaws.com/");
    assert_eq!(url("b.c", &[]).unwrap(), "https://s3.us-east-1.amazonaws.com/b.c/");
    assert_eq!(url("b", &[("AWS_ENDPOINT_URL_S3", "http://host:9000")]).unwrap(), "http://host:9000/b/");
    assert_fails(url("b", &[("AWS_ENDPOINT_URL", "host:9000")]), "`host:9000` is no URL");
    for location in ["", "s3:/b", "s3://", "https://host/b", "s3://key:hush@b"] {
        assert_fails(open(location), "s3://BUCKET/PREFIX");
    }
}

#[test]
fn a_location_is_trimmed_or_refused_unless_its_folder_exists() {
    for location in ["b2:backups:shop", "backup@nas:/srv/shop", "~/backups"] {
        assert_fails(open(location), "put `./` before it; a bucket is written as s3://BUCKET/PREFIX");
    }
    let directory = tempfile::tempdir().unwrap();
    let folder = format!("{}/shop", directory.path().display());
    assert_eq!(open(&format!(" {folder}\r\n")).unwrap().to_string(), folder);
    if cfg!(unix) {
        fs::create_dir(format!("{folder}\n")).unwrap();
        assert_eq!(open(&format!("{folder}\n")).unwrap().to_string(), format!("{folder}\n"));
    }
}

#[test]
fn a_profile_selects_the_server_as_for_the_tools_of_aws() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let profiles = "[default]\nendpoint_url = http://other\n[profile own]\nendpoint_url = http://own:9000\n\
        [profile split]\nendpoint_url = http://other\nservices = mine\n\
        [services mine]\ns3 =\n  endpoint_url = http://split\nsts =\n  endpoint_url = http://other\n";
    fs::write(file.path(), profiles).unwrap();
    for (variable, profile, server) in [("AWS_DEFAULT_PROFILE", "own", "own:9000"), ("AWS_PROFILE", "split", "split")] {
        let variables = [("AWS_CONFIG_FILE", file.path().to_str().unwrap()), (variable, profile)];
        assert_eq!(without_pauses(&variables).in_words(), format!("s3://bucket/p on the server {server}"));
    }
}

#[test]
fn a_write_has_the_signed_checksum_that_object_lock_needs() {
    let (bucket, requests) = scripted(vec![answer(200, "")]);
    bucket.put("a", b"abc").unwrap();
    let request = requests.recv().unwrap();
    assert!(request.contains("content-md5: kAFQmDzST7DWlj99KOF/cg==\r\n"), "{request}");
    assert!(request.contains("SignedHeaders=content-md5%3Bhost"), "{request}");
}

/// Reads an object from a server with a self-signed authority's certificate. The bundle has it, or a namesake.
fn get_from_self_signed(host: &str, last_year: i32, is_in_bundle: bool) -> io::Result<Option<Vec<u8>>> {
    let mut parameters = rcgen::CertificateParams::new([host.to_owned()]).unwrap();
    parameters.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    parameters.not_after = rcgen::date_time_ymd(last_year, 1, 1);
    let keys = [(); 2].map(|()| rcgen::KeyPair::generate().unwrap());
    let [own, namesake] = keys.each_ref().map(|key| parameters.self_signed(key).unwrap());
    let bundle = tempfile::NamedTempFile::new().unwrap();
    fs::write(bundle.path(), if is_in_bundle { own.pem() } else { namesake.pem() }).unwrap();
    let config = rustls::ServerConfig::builder_with_provider(dist_agent_client::https::provider());
    let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let config = config.with_single_cert(vec![own.der().clone()], keys[0].serialize_der().try_into().unwrap());
    let connection = rustls::ServerConnection::new(config.unwrap().into()).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    thread::spawn(move || -> io::Result<()> {
        let mut stream = BufReader::new(rustls::StreamOwned::new(connection, listener.accept()?.0));
        while stream.read_line(&mut String::new())? > "\r\n".len() {}
        stream.get_mut().write_all(answer(200, "whole").as_bytes())
    });
    let address = [("AWS_ENDPOINT_URL", url.as_str()), ("AWS_CA_BUNDLE", bundle.path().to_str().unwrap())];
    without_pauses(&[address, [("AWS_ACCESS_KEY_ID", "key"), ("AWS_SECRET_ACCESS_KEY", "hush")]].concat()).get("a")
}

#[test]
fn a_self_signed_certificate_needs_the_bundle_the_right_host_and_a_valid_period() {
    assert_eq!(get_from_self_signed("127.0.0.1", 4000, true).unwrap().unwrap(), b"whole");
    assert_fails(get_from_self_signed("127.0.0.1", 4000, false), "invalid peer certificate");
    assert_fails(get_from_self_signed("other.test", 4000, true), "not valid for name");
    assert_fails(get_from_self_signed("127.0.0.1", 2001, true), "expired");
}

#[test]
fn temporary_failures_are_retried_up_to_a_limit() {
    let (bucket, requests) = scripted(vec![refusal(503, "SlowDown"), String::new(), answer(200, "")]);
    bucket.put("a", b"body").unwrap();
    assert_eq!(requests.try_iter().filter(|request| request.ends_with("\r\nbody")).count(), 3);
    let (bucket, _) = scripted(vec![answer(200, "whole").replace("whole", "wh"), answer(200, "whole")]);
    assert_eq!(bucket.get("a").unwrap().unwrap(), b"whole");
    let (bucket, requests) = scripted(vec![refusal(500, "InternalError"); MAX_ATTEMPTS]);
    assert_fails(bucket.delete("a"), "cannot delete s3://bucket/p/a: the server answered 500");
    assert_eq!(requests.try_iter().count(), MAX_ATTEMPTS);
}

#[test]
fn a_silent_server_causes_a_temporary_failure() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let http = Http::new(&environment(&[]), Duration::from_millis(20), None).unwrap();
    let request = Request::get(format!("http://{}/?hush", listener.local_addr().unwrap()));
    let Failure { message, is_temporary } = http.send(request, None).unwrap_err();
    assert!(is_temporary && message.contains("timeout") && !message.contains("hush"), "{message}");
}

#[test]
fn a_refusal_names_its_remedy_and_is_no_missing_object() {
    assert_eq!(scripted(vec![refusal(404, "NoSuchKey")]).0.get("a").unwrap(), None);
    for (answers, remedy) in [
        (vec![refusal(404, "NoSuchBucket")], "create the bucket"),
        (vec![answer(404, "a proxy's page")], "check AWS_ENDPOINT_URL"),
        (vec![answer(301, "<Region>eu-west-1</Region>")], "set AWS_REGION=eu-west-1"),
        (vec![refusal(403, "AccessDenied"); 2], "permissions"),
        (vec![refusal(400, "ExpiredToken"); 2], "renew the credentials"),
        (vec![refusal(403, "InvalidObjectState"); 2], "storage class"),
    ] {
        assert_fails(scripted(answers).0.get("a"), remedy);
    }
}

#[test]
fn a_listing_is_complete_or_fails() {
    let page = |keys: &[&str], end: &str| {
        let mut text = r#"<ListBucketResult xmlns="http://s3.amazonaws.com/doc/2006-03-01/">"#.to_owned();
        for key in keys {
            let time = "<LastModified>2020-01-01T00:00:00.43Z</LastModified>";
            text += &format!("<Contents><Key>{key}</Key>{time}<ETag></ETag><Size>1</Size></Contents>");
        }
        answer(200, &(text + end))
    };
    let (more, end) = ("<NextContinuationToken>next</NextContinuationToken></ListBucketResult>", "</ListBucketResult>");
    let (bucket, requests) = scripted(vec![page(&["p/", "p/b"], more), page(&[], more), page(&["p/b", "p/a"], end)]);
    assert_eq!(names(&bucket, ""), ["a", "b"]);
    assert_eq!(requests.try_iter().filter(|request| request.contains("continuation-token=next")).count(), 2);
    for answers in [
        vec![page(&["p/a"], "")],
        vec![page(&["p/a"], "<IsTruncated>true</IsTruncated></ListBucketResult>")],
        vec![page(&["other/a"], end)],
        vec![page(&["p/a"], more); 11],
    ] {
        assert_fails(scripted(answers).0.list(""), "the listing is invalid");
    }
}

#[test]
fn a_listing_may_have_any_namespace() {
    let entry = "<Contents><Key>p/a</Key><LastModified>2020-01-01T00:00:00Z</LastModified><Size>1</Size></Contents>";
    for namespace in ["", " xmlns='http://doc.s3.amazonaws.com/2006-03-01'"] {
        let text = format!("<?xml version='1.0'?>\n<ListBucketResult{namespace}>{entry}</ListBucketResult>\n");
        assert_eq!(names(&scripted(vec![answer(200, &text)]).0, ""), ["a"]);
    }
}

#[test]
fn a_listing_may_have_any_owner() {
    for owner in ["<Owner></Owner>", "<Owner/>", "<Owner><ID>1</ID></Owner>"] {
        let rest = format!("<LastModified>2020-01-01T00:00:00Z</LastModified>{owner}<Size>1</Size></Contents>");
        let entries = ["a", "b"].map(|key| format!("<Contents><Key>p/{key}</Key>{rest}")).concat();
        let text = format!("<ListBucketResult>{entries}</ListBucketResult>");
        assert_eq!(names(&scripted(vec![answer(200, &text)]).0, ""), ["a", "b"]);
    }
}

#[test]
fn a_profile_is_read_again_and_survives_a_failed_renewal() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("credentials");
    let save = |key: &str| {
        let own = format!("\u{feff}[own]\r\naws_access_key_id = {key} # note\r\naws_secret_access_key=s\r\n");
        fs::write(&path, own + "[default]\r\naws_access_key_id=other").unwrap();
    };
    let variables =
        [("AWS_SHARED_CREDENTIALS_FILE", path.to_str().unwrap()), ("AWS_PROFILE", "own"), ("AWS_ACCESS_KEY_ID", "")];
    let (identity, start) = (Identity::new(environment(&variables), "r"), Instant::now());
    let key_after = |seconds| identity.credentials(start + Duration::from_secs(seconds)).unwrap().key().to_owned();
    save("first");
    assert_eq!(key_after(0), "first");
    save("second");
    assert_eq!([key_after(59), key_after(60)], ["first", "second"]);
    fs::write(&path, "").unwrap();
    assert_eq!(key_after(120), "second");
    identity.forget();
    assert!(identity.credentials(start).unwrap_err().message.contains("the profile `own`: it has no keys"));
}

#[test]
fn expired_credentials_of_a_container_are_renewed_within_a_request() {
    let (url, requests) = serve(vec![session("old"), refusal(400, "ExpiredToken"), session("new"), answer(200, "")]);
    let bucket = without_pauses(&[
        ("AWS_ENDPOINT_URL", url.as_str()),
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", url.as_str()),
        ("AWS_CONTAINER_AUTHORIZATION_TOKEN", "pod"),
    ]);
    bucket.put("a", b"").unwrap();
    for text in ["authorization: pod", "Credential=old", "authorization: pod", "Credential=new"] {
        assert!(requests.try_recv().unwrap().contains(text), "{text}");
    }
}

#[test]
fn web_identities_and_instances_have_credentials() {
    let find = |variables: &[(&str, &str)]| Identity::new(environment(variables), "r").credentials(Instant::now());
    assert!(find(&[]).unwrap_err().message.contains("set AWS_ACCESS_KEY_ID"));
    assert!(find(&[("AWS_ACCESS_KEY_ID", "key")]).unwrap_err().message.contains("set both"));

    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(file.path(), "a.b\n").unwrap();
    let xml = "<AccessKeyId>web</AccessKeyId><SecretAccessKey>s</SecretAccessKey><SessionToken>t</SessionToken>";
    let (url, requests) = serve(vec![answer(200, xml), answer(200, "ticket"), answer(200, "role\n"), session("ec2")]);
    let token = ("AWS_WEB_IDENTITY_TOKEN_FILE", file.path().to_str().unwrap());
    let found = find(&[token, ("AWS_ROLE_ARN", "arn:r"), ("AWS_ENDPOINT_URL_STS", url.as_str())]).unwrap();
    assert_eq!((found.key(), found.secret(), found.token()), ("web", "s", Some("t")));
    let found = find(&[("AWS_EC2_METADATA_DISABLED", ""), ("AWS_EC2_METADATA_SERVICE_ENDPOINT", url.as_str())]);
    assert_eq!(found.unwrap().key(), "ec2");
    for text in ["&WebIdentityToken=a.b", "PUT /latest/api/token", "token: ticket", "/security-credentials/role "] {
        assert!(requests.try_recv().unwrap().contains(text), "{text}");
    }
}
