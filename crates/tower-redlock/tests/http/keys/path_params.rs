//! Keys from the typed parameters of a route.

use axum::Router;
use axum::body::Body;
use axum::routing::post;
use http::Request;
use redlock_core::Redlock;
use redlock_tests::{Log, own_process};
use tower::{Layer, ServiceExt};
use tower_redlock::{RedlockLayer, key};
use tracing::Level;

use crate::support::{problem, send};

fn per_show(redlock: &Redlock) -> RedlockLayer {
    RedlockLayer::new(redlock.clone(), key::path_params(|id: u64| format!("show:{id}")))
}

fn routes(paths: &[&str]) -> Router {
    paths.iter().fold(Router::new(), |router, path| router.route(path, post(async || ())))
}

async fn status(app: &Router, path: &str) -> u16 {
    send(app.clone(), Request::post(path)).await.status().as_u16()
}

#[tokio::test]
async fn all_spellings_of_an_id_have_one_key() {
    let redlock = Redlock::in_memory();
    let app = routes(&["/shows/{id}", "/shows/{id}/seats"]).route_layer(per_show(&redlock));
    let app = app.clone().nest("/v1", app);

    let _held = redlock.lock("show:1").await.unwrap();

    for id in ["1", "01", "+1", "%31", "%2B001", "1?page=2", "01/seats"] {
        assert_eq!(status(&app, &format!("/shows/{id}")).await, 423, "{id}");
        assert_eq!(status(&app, &format!("/v1/shows/{id}")).await, 423, "{id}");
    }
    assert_eq!(status(&app, "/shows/2").await, 200);
    for id in ["one", "-1", "1.0", "%FF", "99999999999999999999"] {
        assert_eq!(status(&app, &format!("/shows/{id}")).await, 400, "{id}");
    }
}

#[tokio::test]
async fn several_parameters_are_a_tuple_or_a_struct() {
    #[derive(serde::Deserialize)]
    struct Show {
        show: u64,
    }

    let redlock = Redlock::in_memory();
    let both = key::path_params(|ids: (u64, u64)| [ids.0, ids.1].map(|id| format!("show:{id}")));
    let moves = routes(&["/moves/{from}/{to}"]).layer(RedlockLayer::new(redlock.clone(), both));
    let named = key::path_params(|Show { show }| format!("show:{show}"));
    let shows = routes(&["/shows/{show}", "/shows/{show}/seats/{seat}"]);
    let app = shows.layer(RedlockLayer::new(redlock.clone(), named)).merge(moves);

    let _held = redlock.lock("show:1").await.unwrap();

    for path in ["/moves/01/2", "/moves/2/01", "/shows/01", "/shows/01/seats/a"] {
        assert_eq!(status(&app, path).await, 423, "{path}");
        assert_eq!(status(&app, &path.replace('1', "3")).await, 200, "{path}");
    }
}

#[tokio::test]
async fn a_layer_that_does_not_fit_its_route_is_500_and_an_unknown_path_is_404() {
    let layer = per_show(&Redlock::in_memory());
    let app = routes(&["/shows", "/shows/{id}/seats/{seat}"]).layer(layer.clone());
    for path in ["/shows", "/shows/1/seats/2"] {
        let problem = problem(send(app.clone(), Request::post(path)).await).await;
        assert_eq!(problem["status"], 500);
        assert!(problem["detail"].as_str().unwrap().contains("the route `/shows"), "{problem}");
    }
    assert_eq!(status(&app, "/favicon.ico").await, 404);

    let request = Request::post("/shows/1").body(Body::empty()).unwrap();
    let around = layer.layer(routes(&["/shows/{id}"])).oneshot(request).await.unwrap();
    let problem = problem(around.map(Body::new)).await;
    assert_eq!(problem["status"], 500);
    assert!(problem["detail"].as_str().unwrap().contains("`route_layer`"), "{problem}");
    assert!(problem["detail"].as_str().unwrap().contains("axum 0.8"), "{problem}");
}

#[tokio::test]
async fn a_fallback_that_the_layer_replaces_is_logged_once_with_the_fix() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let shows = || routes(&["/shows/{id}"]);
    let pages = || Router::new().fallback(async || "a page");

    for (earlier, router) in
        [shows().merge(pages()), shows().nest_service("/pages", pages())].into_iter().enumerate()
    {
        let app = router.layer(per_show(&Redlock::in_memory()));

        assert_eq!(status(&app, "/shows/1").await, 200);
        assert_eq!(status(&app, "/shows/one").await, 400);
        assert_eq!(log.lines("`route_layer`").len(), earlier, "{}", log.text());

        for path in ["/pages/secret-1", "/pages/secret-2"] {
            assert_eq!(status(&app, path).await, 404);
        }
        assert_eq!(log.lines("`route_layer`").len(), earlier + 1, "{}", log.text());
    }
    assert!(!log.text().contains("secret"), "{}", log.text());
}

#[tokio::test]
async fn route_layer_keeps_the_fallback_and_logs_nothing() {
    own_process!();
    let log = Log::listen(Level::WARN);
    let app = routes(&["/shows/{id}"]).fallback(async || "a page");
    let app = app.route_layer(per_show(&Redlock::in_memory()));

    assert_eq!(status(&app, "/about").await, 200);
    assert_eq!(log.text(), "");
}
