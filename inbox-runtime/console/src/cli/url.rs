//! Checks the database URL.

/// The parameters that sqlx reads. It ignores others, except on SQLite, where it rejects them.
const POSTGRES: &str = "application_name dbname host hostaddr options password port ssl-ca ssl-cert ssl-key ssl-mode \
    ssl-root-cert sslcert sslkey sslmode sslrootcert statement-cache-capacity user";
const MYSQL: &str = "charset collation socket ssl-ca ssl-cert ssl-key ssl-mode sslca sslcert sslkey sslmode \
    statement-cache-capacity time-zone timezone tls-sni-servername";

/// Describes why a URL cannot be parsed, without quoting it. After a `/`, `?` or `#`, a password looks like a port.
pub(super) fn invalid(error: &sqlx::Error) -> String {
    format!(
        "the database URL is invalid ({error}); if its password has special characters, percent-encode them"
    )
}

/// Rejects a parameter that would be ignored. With `?currentSchema=shop`, a command would act on another installation.
pub(super) fn check_parameters(url: &str) -> Result<(), String> {
    let known = match url.split(':').next() {
        Some("postgres" | "postgresql") => POSTGRES,
        Some("mysql" | "mariadb") => MYSQL,
        _ => return Ok(()),
    };
    let is_known = |name: &str| {
        known.split(' ').any(|it| it == name) || (known == POSTGRES && name.starts_with("options["))
    };
    let query = url.split_once('?').map_or("", |(_, query)| query);
    let pairs: Vec<(String, String)> = serde_urlencoded::from_str(query).unwrap_or_default();
    let Some((name, _)) = pairs.iter().find(|(name, _)| !is_known(name)) else {
        return Ok(());
    };
    let remedy = match &*name.to_lowercase() {
        "schema" | "currentschema" | "search_path" => "pass the schema with --schema instead",
        // The name may be a part of a password that was not encoded, so it must not be quoted.
        _ if query.contains('@') || query.contains("password=") => {
            return Err(
                "the database URL has a parameter that is not supported; remove it, or percent-encode the password"
                    .to_owned(),
            );
        }
        _ => "remove it",
    };
    Err(format!(
        "the parameter \"{}\" of the database URL is not supported; {remedy}",
        crate::format::line(name)
    ))
}
