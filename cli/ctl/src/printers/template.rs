//! JSONPath templates: text with `{.path}`, `{"literal"}` and `{range .path}…{end}`. The upstream counterpart is
//! client-go's `util/jsonpath`.

use anyhow::{Context, Result, bail};
use apimachinery::json_path::JsonPath;
use serde_json::Value;

/// A parsed template.
pub(crate) struct Template(Vec<Node>);

enum Node {
    Text(String),
    Path(Path),
    Range(Path, Template),
}

struct Path {
    /// Whether the path starts at the document rather than at the current item of a range.
    is_absolute: bool,
    steps: JsonPath,
}

impl Path {
    fn parse(text: &str) -> Result<Path> {
        let steps = text.strip_prefix(['$', '@']).unwrap_or(text);
        // An empty index stands for the first item.
        let steps = steps.replace("[]", "[0]");
        let steps = JsonPath::parse_trusted(if steps == "." { "" } else { &steps });
        Ok(Path {
            is_absolute: text.starts_with('$'),
            steps: steps.with_context(|| format!("invalid path {text}"))?,
        })
    }

    fn find<'a>(&self, root: &'a Value, current: &'a Value) -> Result<Vec<&'a Value>> {
        let found = self.steps.all(if self.is_absolute { root } else { current });
        found.context("error executing jsonpath")
    }
}

impl Template {
    pub(crate) fn parse(text: &str) -> Result<Template> {
        Template::parse_nodes(&mut &*text, 0).with_context(|| format!("error parsing jsonpath {text}"))
    }

    /// Parses one path, in which the braces and the leading dot are optional.
    pub(crate) fn relaxed(text: &str) -> Result<Template> {
        let path = text.strip_prefix('{').and_then(|path| path.strip_suffix('}')).unwrap_or(text);
        Template::parse(&format!("{{.{}}}", path.strip_prefix('.').unwrap_or(path)))
    }

    fn parse_nodes(rest: &mut &str, depth: usize) -> Result<Template> {
        let mut nodes = Vec::new();
        while let Some((before, after)) = rest.split_once('{') {
            nodes.push(Node::Text(before.to_owned()));
            let end = action_end(after).context("unclosed action")?;
            let action = after[..end].trim();
            *rest = &after[end + 1..];
            nodes.push(match action.strip_prefix("range ") {
                Some(_) if depth == 32 => bail!("ranges are nested too deeply"),
                Some(path) => Node::Range(Path::parse(path.trim())?, Template::parse_nodes(rest, depth + 1)?),
                None if action == "end" && depth == 0 => bail!("not in range, nothing to end"),
                None if action == "end" => return Ok(Template(nodes)),
                None if action.starts_with(['"', '\'']) => {
                    let single = action.strip_prefix('\'').and_then(|inner| inner.strip_suffix('\''));
                    let double = single.map(|inner| format!("\"{}\"", inner.replace('"', "\\\"")));
                    let quoted =
                        double.as_deref().unwrap_or(action).replace('\n', "\\n").replace('\t', "\\t");
                    Node::Text(
                        serde_json::from_str(&quoted).with_context(|| format!("invalid string {action}"))?,
                    )
                }
                None => Node::Path(Path::parse(action)?),
            });
        }
        nodes.push(Node::Text(std::mem::take(rest).to_owned()));
        Ok(Template(nodes))
    }

    /// Returns the matches of the paths outside any range.
    pub(crate) fn matches<'a>(&self, value: &'a Value) -> Result<Vec<&'a Value>> {
        let paths =
            self.0.iter().filter_map(|node| if let Node::Path(path) = node { Some(path) } else { None });
        Ok(paths.map(|path| path.find(value, value)).collect::<Result<Vec<_>>>()?.concat())
    }

    pub(crate) fn render(&self, value: &Value) -> Result<String> {
        let mut text = String::new();
        self.render_into(value, value, &mut text)?;
        Ok(text)
    }

    fn render_into(&self, root: &Value, current: &Value, out: &mut String) -> Result<()> {
        for node in &self.0 {
            match node {
                Node::Text(text) => out.push_str(text),
                Node::Path(path) => {
                    let text = |found: &Value| {
                        found.as_str().map_or_else(|| super::compact_json(found), str::to_owned)
                    };
                    out.push_str(
                        &path.find(root, current)?.into_iter().map(text).collect::<Vec<_>>().join(" "),
                    );
                }
                Node::Range(path, body) => {
                    path.find(root, current)?
                        .into_iter()
                        .try_for_each(|item| body.render_into(root, item, out))?;
                }
            }
        }
        Ok(())
    }
}

/// Returns the offset of the first closing brace outside quotes.
fn action_end(text: &str) -> Option<usize> {
    let (mut quote, mut characters) = (None, text.char_indices());
    while let Some((at, character)) = characters.next() {
        match (character, quote) {
            ('\\', _) => drop(characters.next()),
            ('}', None) => return Some(at),
            ('"' | '\'', None) => quote = Some(character),
            _ if quote == Some(character) => quote = None,
            _ => {}
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn templates_render_as_in_kubectl() {
        let list =
            json!({"kind": "List", "items": [{"n": "a", "s": {"x.y": 1}}, {"n": "b", "s": {"n": [2]}}]});
        let render = |template: &str| Template::parse(template)?.render(&list);
        for (template, expected) in [
            (r#"{range .items[*]}{.n}{"}\n"}{end}."#, "a}\nb}\n."),
            (r"{.items[0].s.x\.y} {.missing}{.items[-1].s}", r#"1 {"n":[2]}"#),
            (r#"{.items[?(@.n=="b")].n}{'\t'}{..n}"#, "b\ta b [2]"),
            ("{.items[0]['n', 's']}", r#"a {"x.y":1}"#),
        ] {
            assert_eq!(render(template).expect(template), expected);
        }
        for wrong in ["{.items", "{end}", "{.items[2]}", "{items}"] {
            assert!(render(wrong).is_err(), "{wrong}");
        }
    }
}
