// Appends the text in `arguments[0]` to every string that the page receives, and removes it from requests again. This
// reaches the fields that validation protects, such as the names of pods and masters.
const hostile = arguments[0];
// The page computes with these, and shows them only as numbers, times or colors.
const computed = ['level', 'group', 'time', 'created', 'oldestTime', 'revision', 'apiVersion', 'resource'];
const encoded = new URLSearchParams({ '': hostile }).toString().slice(1);
const original = window.fetch;

function append(key, value) {
  // Its keys must still match the names of the nodes.
  if (key === 'nodeIdleMilliseconds') return Object.fromEntries(Object.entries(value).map(([node, idle]) => [node + hostile, idle]));
  return typeof value === 'string' && !computed.includes(key) ? value + hostile : value;
}

window.fetch = async (url, options) => {
  const response = await original(url.replaceAll(encoded, ''), options);
  return Response.json(JSON.parse(await response.text(), append), { status: response.status });
};
