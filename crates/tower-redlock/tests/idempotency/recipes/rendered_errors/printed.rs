// The recipe begins.
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderValue};
use axum::{body::Body, middleware::map_response, response::Response};

/// Changes the response in place, so that its other extensions and its headers stay.
async fn render_errors(mut response: Response) -> Response {
    let Some(error) = response.extensions_mut().remove::<ApiError>() else {
        return response;
    };
    let json = serde_json::json!({ "error": error.code });
    *response.status_mut() = error.status;
    *response.body_mut() = Body::from(json.to_string());
    response.headers_mut().remove(CONTENT_LENGTH);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}
// The recipe ends.

#[allow(clippy::let_and_return, reason = "the guide names the router")]
fn printed(lock: RedlockLayer, once: IdempotencyLayer) -> Router {
    // The recipe begins.
    let payments = post(pay)
        // Renders the handler's errors before they are stored.
        .route_layer(map_response(render_errors))
        .route_layer(lock)
        .route_layer(once);
    let app = Router::new()
        .route("/payments", payments)
        .layer(map_response(render_errors)); // renders all other errors, as before
    // The recipe ends.
    app
}
