//! The start of the program. With this test, `cargo test --workspace` builds it for the tests of the whole shop, too.

use std::process::Command;

#[test]
fn missing_variable_is_named() {
    let output = Command::new(env!("CARGO_BIN_EXE_shop-orders")).env_remove("CART_URL").output().unwrap();
    assert!(!output.status.success());
    assert!(String::from_utf8_lossy(&output.stderr).contains("CART_URL is not set"));
}
