//! Checks the parameters of the database URL.

/// The parameters that sqlx reads. It ignores others, except on SQLite, where it rejects them.
const POSTGRES: &str = "application_name dbname host hostaddr options password port ssl-ca ssl-cert ssl-key ssl-mode \
    ssl-root-cert sslcert sslkey sslmode sslrootcert statement-cache-capacity user";
const MYSQL: &str = "charset collation socket ssl-ca ssl-cert ssl-key ssl-mode sslca sslcert sslkey sslmode \
    statement-cache-capacity time-zone timezone tls-sni-servername";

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
    // A password that was not encoded may contain `?`, and must not be quoted as a parameter.
    let address = url.rsplit_once('@').map_or(url, |(_, address)| address);
    let query = address.split_once('?').map_or("", |(_, query)| query);
    let pairs: Vec<(String, String)> = serde_urlencoded::from_str(query).unwrap_or_default();
    let Some((name, _)) = pairs.iter().find(|(name, _)| !is_known(name)) else {
        return Ok(());
    };
    let remedy = match &*name.to_lowercase() {
        "schema" | "currentschema" | "search_path" => "pass the schema with --schema instead",
        _ => "remove it",
    };
    Err(format!(
        "the parameter {name:?} of the database URL is not supported; {remedy}"
    ))
}
