//! Parses an assignment to a parameter of the cluster's configuration.

use plinth_system_config::Parameters;

use super::durations::milliseconds;
use super::size::size;

/// Parses a parameter and its value. A parameter's name states its unit, which applies to a bare number.
pub(crate) fn assignment(text: &str) -> Result<(String, u64), String> {
    let (name, value) = match text.split_once('=') {
        Some((name, value)) if !name.trim().is_empty() => (name.trim(), value.trim()),
        _ => return Err("expected NAME=VALUE, such as logs=5".to_owned()),
    };

    let known = Parameters::default().all().into_iter().find(|known| known.name == name);
    let number = if let Ok(number) = value.parse() {
        number
    } else if name.ends_with("_ms") {
        milliseconds(value).ok_or("expected whole milliseconds, such as 500, 500ms or 45s")?
    } else if name.split('_').any(|word| word == "bytes") {
        size(value)?
    } else if known.is_some_and(|known| known.most == 1) {
        match value {
            "true" | "on" => 1,
            "false" | "off" => 0,
            _ => return Err("expected true or false".to_owned()),
        }
    } else if known.is_none() {
        return Err(format!("there is no parameter {name}; `plinth config` lists them"));
    } else {
        return Err("expected a whole number, as in logs=5".to_owned());
    };
    Ok((name.to_owned(), number))
}
