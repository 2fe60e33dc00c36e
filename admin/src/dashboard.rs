//! The files of the dashboard, which are part of the program.

use axum::Router;
use axum::http::header;
use axum::routing::get;

/// The page loads nothing but these files and the API, and no other page may frame it.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
                                       img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

macro_rules! module {
    ($name:literal) => {
        (concat!("/", $name), "text/javascript; charset=utf-8", include_str!(concat!("../dashboard/", $name)))
    };
}

/// Path, media type and content.
const FILES: &[(&str, &str, &str)] = &[
    ("/", "text/html; charset=utf-8", include_str!("../dashboard/index.html")),
    ("/style.css", "text/css; charset=utf-8", include_str!("../dashboard/style.css")),
    module!("api.js"),
    module!("charts.js"),
    module!("dom.js"),
    module!("format.js"),
    module!("layout.js"),
    module!("main.js"),
    module!("map.js"),
    module!("policy.js"),
    module!("searches.js"),
    module!("services.js"),
    module!("state.js"),
    module!("widgets.js"),
];

/// The routes of the page.
pub fn dashboard_files<S: Clone + Send + Sync + 'static>() -> Router<S> {
    FILES.iter().fold(Router::new(), |router, &(path, media_type, content)| {
        let headers = [
            (header::CONTENT_TYPE, media_type),
            (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (header::REFERRER_POLICY, "no-referrer"),
            (header::CACHE_CONTROL, "no-cache"),
        ];
        router.route(path, get(move || std::future::ready((headers, content))))
    })
}
