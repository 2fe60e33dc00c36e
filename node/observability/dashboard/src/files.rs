//! The files of `web/`, embedded in the program.

/// The page loads nothing but these files and the API, and no other page may frame it.
pub const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
                                           img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

macro_rules! module {
    ($name:literal) => {
        (concat!("/", $name), "text/javascript; charset=utf-8", include_str!(concat!("../web/", $name)))
    };
}

/// Path, media type and content.
pub const FILES: &[(&str, &str, &str)] = &[
    ("/", "text/html; charset=utf-8", include_str!("../web/index.html")),
    ("/style.css", "text/css; charset=utf-8", include_str!("../web/style.css")),
    module!("api.js"),
    module!("breakdown.js"),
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

#[cfg(test)]
mod tests {
    use starling_history::MissingReason;

    #[test]
    fn script_and_node_agree_on_the_reason_for_down_members() {
        let declaration = format!("const MISSING_REASON_DOWN = '{}';", MissingReason::Down);

        assert!(include_str!("../web/main.js").contains(&declaration));
    }
}
