//! Logins with passwords and ACL users.

use redlock_core::config::{Safety, Server};
use redlock_core::{Config, Redlock};
use redlock_tests::RedisServer;

use super::millis;

/// Acquires a lock with the credentials in `server`.
async fn locks(server: Server) -> String {
    let config = Config::servers([server])
        .key_prefix("")
        .safety(Safety::Plain)
        .server_deadline(millis(4_000));
    let redlock = Redlock::new(config.build().unwrap());
    match redlock.try_lock("order").await {
        Ok(guard) => format!("{:?}", guard.release().await),
        Err(error) => error.to_string(),
    }
}

#[tokio::test]
async fn a_plus_sign_in_a_password_is_not_decoded_as_a_space() {
    let acl = "user locker on >a+b ~* +@all";
    let server = RedisServer::options().unix_socket().acl(acl).start().await;

    let tcp = format!("redis://locker:a+b@127.0.0.1:{}", server.port());
    assert_eq!(locks(Server::from(tcp)).await, "Released");

    for scheme in ["unix", "redis+unix"] {
        let path = server.unix_path().display();
        for password in ["a+b", "a%2Bb"] {
            let socket = format!("{scheme}://{path}?user=locker&pass={password}");
            assert_eq!(locks(Server::from(socket)).await, "Released", "{scheme}, {password}");
        }
    }
}

#[tokio::test]
async fn an_acl_user_without_a_password_can_log_in() {
    let options = RedisServer::options().unix_socket().acl("user default off");
    let server = options.acl("user locker on nopass ~* +@all").start().await;
    let port = server.port();

    for named in [
        Server::from(format!("redis://locker@127.0.0.1:{port}")),
        Server::from(format!("redis://locker:@127.0.0.1:{port}")),
        Server::from(format!("unix://{}?user=locker", server.unix_path().display())),
        Server::new("127.0.0.1").port(port).username("locker"),
    ] {
        assert_eq!(locks(named.clone()).await, "Released", "{named:?}");
    }

    let anonymous = locks(Server::new("127.0.0.1").port(port)).await;
    assert!(anonymous.contains("authentication failed"), "{anonymous}");
}

#[tokio::test]
async fn a_password_in_place_of_the_user_is_reported_without_the_password() {
    let server = RedisServer::options().password("s3cret").start().await;
    let misplaced = format!("redis://s3cret@127.0.0.1:{}", server.port());

    let refused = locks(Server::from(&misplaced)).await;
    assert!(refused.contains("in a URL, write a colon before the password"), "{refused}");
    assert!(!refused.contains("s3cret"), "{refused}");

    let placed = misplaced.replace("s3cret@", ":s3cret@");
    assert_eq!(locks(Server::from(placed)).await, "Released");
}

#[tokio::test]
async fn a_wrong_password_is_not_blamed_on_a_missing_colon() {
    let server = RedisServer::options().unix_socket().password("s3cret").start().await;
    let port = server.port();
    for wrong in [
        Server::from(format!("redis://:guess@127.0.0.1:{port}")),
        Server::from(format!("redis://default:guess@127.0.0.1:{port}")),
        Server::from(format!("redis://nobody:s3cret@127.0.0.1:{port}")),
        Server::from(format!("unix://{}?pass=guess", server.unix_path().display())),
        Server::new("127.0.0.1").port(port).auth("guess"),
    ] {
        let refused = locks(wrong).await;
        assert!(refused.contains("check username and password"), "{refused}");
        assert!(!refused.contains("colon"), "{refused}");
    }
}

#[tokio::test]
async fn a_refused_login_says_that_variables_are_not_expanded_and_shows_no_password() {
    let server = RedisServer::options().password("$ECRET_42").start().await;
    let port = server.port();
    let url = |login: &str| Server::from(format!("redis://{login}@127.0.0.1:{port}"));

    for server in [
        url(":$REDIS_HUSH"),
        url(":{{REDIS_HUSH}}"),
        url(":%REDIS_HUSH%"),
        url(":__REDIS_HUSH__"),
        url(":${REDIS_HUSH:-x}"),
        url("$USER_HUSH:$ECRET_42"),
        Server::new("127.0.0.1").port(port).auth("$REDIS_HUSH"),
    ] {
        let refused = locks(server).await;
        assert!(refused.contains("variables and templates are not expanded"), "{refused}");
        assert!(!refused.contains("HUSH") && !refused.contains("ECRET"), "{refused}");
    }

    assert_eq!(locks(url(":$ECRET_42")).await, "Released");
}

#[test]
fn a_url_that_asks_for_tls_in_a_parameter_is_told_the_scheme_for_tls() {
    let refusal = |url: &str| Config::servers([url]).build().unwrap_err().to_string();

    for url in [
        "redis://:s3cret@h?ssl=True",
        "redis://h/0?SSL=1",
        "redis://h?tls",
        "redis://h?useSsl=true",
        "redis://h?secure=true",
        "valkey://h?ssl_cert_reqs=required",
        "redis://h?timeout=5&ssl=true",
        "redis://:s3cret@h?scheme=tls",
        "redis://h?timeout=5&Scheme=REDISS",
        "redis://h?verify_peer=true",
        "redis://h?ca_certs=/ca.pem",
        "redis://h?insecure=true",
        "redis+cluster://a,b?tls=true",
        "redis+cluster://a,b?scheme=tls",
        "redis+sentinel://a,b,c/main?scheme=tls",
        "redis+sentinel://a,b,c/main?ssl=true",
        "redis+sentinel://a,b,c/main?sentinel_ssl=true",
    ] {
        let error = refusal(url);
        assert!(error.contains("write rediss://") && !error.contains("s3cret"), "{url}: {error}");
    }
    for url in [
        "rediss://h?ssl=True",
        "rediss+cluster://a,b?tls=true",
        "redis://h?name=ssl",
        "rediss://h?scheme=tls",
        "redis://h?scheme=tcp",
    ] {
        let error = refusal(url);
        assert!(error.contains("the only parameters"), "{url}: {error}");
    }
}
