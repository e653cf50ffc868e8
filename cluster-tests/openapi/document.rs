//! The OpenAPI document, and the part of JSON Schema that it uses.

use std::{fmt, fs};

use serde_json::Value;

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../node/openapi.json");

pub(super) struct Document(pub(super) Value);

pub(super) struct Operation<'a> {
    pub(super) method: String,
    pub(super) path: &'a str,
    pub(super) fields: &'a Value,
}

impl Document {
    pub(super) fn read() -> Self {
        Self(serde_json::from_slice(&fs::read(FILE).unwrap()).unwrap())
    }

    pub(super) fn operations(&self) -> Vec<Operation<'_>> {
        let mut all = Vec::new();
        for (path, item) in members(&self.0["paths"]) {
            let methods = members(item).filter(|(key, _)| *key != "parameters");
            all.extend(methods.map(|(method, fields)| Operation { method: method.to_uppercase(), path, fields }));
        }
        all
    }

    pub(super) fn operation(&self, method: &str, path: &str) -> Operation<'_> {
        let fits = |template: &str| {
            let mut pairs = template.split('/').zip(path.split('/'));
            template.split('/').count() == path.split('/').count()
                && pairs.all(|(wanted, part)| wanted == part || wanted.starts_with('{') && !part.is_empty())
        };
        let found = self.operations().into_iter().find(|operation| operation.method == method && fits(operation.path));
        found.unwrap_or_else(|| panic!("the document has no {method} {path}"))
    }

    /// The target of a `$ref`, or else the value itself.
    pub(super) fn resolve<'a>(&'a self, value: &'a Value) -> &'a Value {
        value["$ref"].as_str().map_or(value, |target| self.target(target))
    }

    /// Where a value departs from its schema. This is stricter than JSON Schema: a field needs a description, unless
    /// `additionalProperties` allows it. The document leaves objects open, so that clients accept later versions.
    pub(super) fn faults(&self, schema: &Value, value: &Value, at: &str) -> Vec<String> {
        let (parts, mut faults) = (self.parts(schema), Vec::new());
        for (keyword, rule) in parts.iter().flat_map(|part| members(part)) {
            faults.extend(self.keyword_faults(keyword, rule, value, at));
        }
        if parts.iter().any(|part| part.get("properties").is_some() || part.get("additionalProperties").is_some()) {
            for (name, field) in members(value) {
                let named = parts.iter().find_map(|part| part["properties"].get(name));
                match named.or_else(|| parts.iter().find_map(|part| part.get("additionalProperties"))) {
                    None | Some(Value::Bool(false)) => faults.push(format!("{at}.{name} is not described")),
                    Some(schema) => faults.extend(self.faults(schema, field, &format!("{at}.{name}"))),
                }
            }
        }
        faults
    }

    fn keyword_faults(&self, keyword: &str, rule: &Value, value: &Value, at: &str) -> Vec<String> {
        let length = value.as_str().map(|text| text.chars().count() as u64);
        let holds = match keyword {
            "description" | "default" | "deprecated" | "examples" | "format" => true,
            "$ref" | "allOf" | "properties" | "additionalProperties" => true, // `faults` applies these.
            "type" => has_type(value, rule) || elements(rule).any(|name| has_type(value, name)),
            "const" => value == rule,
            "enum" => elements(rule).any(|allowed| allowed == value),
            "minimum" => !value.is_number() || value.as_f64() >= rule.as_f64(),
            "maximum" => !value.is_number() || value.as_f64() <= rule.as_f64(),
            "minLength" => length.is_none() || length >= rule.as_u64(),
            "maxLength" => length <= rule.as_u64(),
            "required" => {
                let names = elements(rule).filter_map(Value::as_str);
                let missing = names.filter(|name| value.is_object() && value.get(name).is_none());
                return missing.map(|name| format!("{at} lacks `{name}`")).collect();
            }
            "items" => {
                let items = elements(value).enumerate();
                return items.flat_map(|(n, item)| self.faults(rule, item, &format!("{at}[{n}]"))).collect();
            }
            "anyOf" => {
                let each: Vec<_> = elements(rule).map(|schema| self.faults(schema, value, at).join(", ")).collect();
                let fits_none = !each.iter().any(String::is_empty);
                return Vec::from_iter(fits_none.then(|| format!("no alternative fits: ({})", each.join(") or ("))));
            }
            _ => return vec![format!("the schema of {at} has `{keyword}`, which this test can't check")],
        };
        Vec::from_iter((!holds).then(|| format!("{at} is {value}, against `{keyword}: {rule}`")))
    }

    /// A schema, and all that it includes by `$ref` and `allOf`.
    fn parts<'a>(&'a self, schema: &'a Value) -> Vec<&'a Value> {
        let referenced = schema["$ref"].as_str().map(|target| self.target(target));
        let included = referenced.into_iter().chain(elements(&schema["allOf"]));
        [schema].into_iter().chain(included.flat_map(|part| self.parts(part))).collect()
    }

    fn target(&self, reference: &str) -> &Value {
        self.0.pointer(&reference[1..]).unwrap_or_else(|| panic!("the document has no {reference}"))
    }
}

impl fmt::Display for Operation<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.method, self.path)
    }
}

pub(super) fn members(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

pub(super) fn elements(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn has_type(value: &Value, name: &Value) -> bool {
    match value {
        Value::Null => name == "null",
        Value::Bool(_) => name == "boolean",
        Value::Number(number) => name == "number" || name == "integer" && !number.is_f64(),
        Value::String(_) => name == "string",
        Value::Array(_) => name == "array",
        Value::Object(_) => name == "object",
    }
}
