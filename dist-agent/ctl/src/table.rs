//! Formats rows as a text table.

use dist_agent_dev::table::columns;
use serde_json::Value;

/// `table!(rows; a, b)` formats the fields `a` and `b` of each row.
macro_rules! table {
    ($rows:expr; $($field:ident),+) => {
        $crate::table::render(
            &[$(stringify!($field)),+],
            $rows.iter().map(|row| vec![$(serde_json::json!(row.$field)),+]).collect(),
        )
    };
}
pub(crate) use table;

/// Formats these fields of each object in a JSON array.
pub fn of_json(rows: &Value, fields: &[&str]) -> String {
    let rows = rows.as_array().into_iter().flatten();
    render(fields, rows.map(|row| fields.iter().map(|field| row[field].clone()).collect()).collect())
}

pub(crate) fn render(heads: &[&str], rows: Vec<Vec<Value>>) -> String {
    let heads = heads.iter().map(|head| head.trim_start_matches("r#").to_uppercase()).collect();
    let rows = rows.iter().map(|row| row.iter().map(cell).collect());
    columns(&[heads].into_iter().chain(rows).collect::<Vec<_>>(), |_| false)
}

pub(crate) fn shortened(text: &str, max_chars: usize) -> String {
    text.char_indices().nth(max_chars).map_or_else(|| text.to_owned(), |(end, _)| format!("{}…", &text[..end]))
}

fn cell(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::String(text) if text.is_empty() => "-".to_owned(),
        Value::String(text) => text.clone(),
        Value::Array(values) => values.iter().map(cell).collect::<Vec<_>>().join(","),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    #[test]
    fn columns_are_aligned_and_control_characters_are_escaped() {
        let groups = json!({"groups": [
            {"name": "cluster", "state": "active", "leader": "n1", "replicas": ["n1", "n2"], "term": 3},
            {"name": "a\n\u{202e}b", "state": "leaderless", "leader": null, "replicas": [], "term": 12},
        ]});
        let expected = "\
NAME          STATE       LEADER  REPLICAS  TERM
cluster       active      n1      n1,n2     3
a\\n\\u{202e}b  leaderless  -                 12
";
        let list: dist_agent_api::bodies::GroupList = serde_json::from_value(groups).unwrap();
        assert_eq!(table!(list.groups; name, state, leader, replicas, term), expected);
    }
}
