//! The frame and the style that the plots share.

/// Works in light and dark themes.
const STYLE: &str = "
  text { font: 12px system-ui, sans-serif; fill: #1f2328; }
  .title { font-size: 15px; font-weight: 600; }
  .figure, .tick { font-size: 10.5px; }
  .ours { color: #1f6feb; } .other { color: #818b98; }
  .spread { stroke: #1f2328; }
  rect { fill: currentColor; }
  polyline { fill: none; stroke: currentColor; stroke-width: 2; stroke-linejoin: round; }
  .dashed { stroke-width: 1.25; stroke-dasharray: 3 3; }
  .grid { stroke: #818b98; stroke-opacity: 0.3; }
  @media (prefers-color-scheme: dark) {
    text { fill: #e6edf3; }
    .ours { color: #58a6ff; } .other { color: #8b949e; }
    .spread { stroke: #e6edf3; }
  }";

/// Returns an image that is 820 units wide, with the title in its top left corner.
pub(crate) fn document(title: &str, height: f64, elements: &[String]) -> String {
    format!(
        r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 820 {height}" role="img">
<title>{title}</title>
<style>{STYLE}
</style>
<text class="title" x="12" y="22">{title}</text>
{}
</svg>
"#,
        elements.join("\n")
    )
}
