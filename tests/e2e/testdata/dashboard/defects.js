// Returns what hostile text has done to the page.
const defects = [];
if (window.injected) defects.push('a script has run');
if (document.querySelector('img, a, [onerror]')) defects.push('text was parsed as markup');
if (/[\x1b\u202e]/.test(document.body.innerText)) defects.push('a control character is not escaped');
if (/undefined|NaN|\[object /.test(document.body.innerText)) defects.push('a missing value is shown');
for (const box of document.querySelectorAll('html, .panel, .scroll, .member')) {
  if (box.scrollWidth > box.clientWidth + 1) defects.push(`${box.id || box.className || 'the page'} is too wide`);
}
return defects;
