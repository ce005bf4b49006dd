// Returns a description of each accessibility problem, based on WCAG 2.2 AA and 40 px targets on small screens.
() => {
  const faults = [];
  const describe = (node) => {
    const text = (node.getAttribute("aria-label") || node.textContent || node.value || "").trim().replace(/\s+/g, " ");
    return `${node.tagName.toLowerCase()}${node.className && node.className.baseVal === undefined ? "." + node.className : ""} "${text.slice(0, 40)}"`;
  };
  const root = document.documentElement;
  if (root.scrollWidth > root.clientWidth) {
    faults.push(`the page is ${root.scrollWidth - root.clientWidth} px too wide`);
  }
  const canvas = document.createElement("canvas");
  canvas.width = canvas.height = 1;
  const pen = canvas.getContext("2d", { willReadFrequently: true });
  const over = (layers) => {
    pen.clearRect(0, 0, 1, 1);
    for (const layer of layers) { pen.fillStyle = layer; pen.fillRect(0, 0, 1, 1); }
    return [...pen.getImageData(0, 0, 1, 1).data].slice(0, 3);
  };
  const luminance = (rgb) => {
    const [r, g, b] = rgb.map((c) => (c /= 255) <= 0.04045 ? c / 12.92 : ((c + 0.055) / 1.055) ** 2.4);
    return 0.2126 * r + 0.7152 * g + 0.0722 * b;
  };
  const contrast = (a, b) => {
    const [high, low] = [luminance(a), luminance(b)].sort((x, y) => y - x);
    return (high + 0.05) / (low + 0.05);
  };
  const backgrounds = (node) => {
    const layers = [];
    for (let one = node; one; one = one.parentElement) layers.unshift(getComputedStyle(one).backgroundColor);
    return layers;
  };
  const isShown = (node) => node.checkVisibility({ visibilityProperty: true }) && node.getBoundingClientRect().right > 0;
  const seen = new Set();
  for (const node of document.body.querySelectorAll("*")) {
    if (!isShown(node)) continue;
    const style = getComputedStyle(node);
    const isField = node.matches("input:not([type=hidden], [type=checkbox]), select, textarea");
    const ownText = [...node.childNodes].some((child) => child.nodeType === Node.TEXT_NODE && child.data.trim());
    if (ownText || isField) {
      const layers = backgrounds(node);
      const colours = [["", style.color]];
      if (isField && node.placeholder && !node.value) colours.push(["placeholder of ", getComputedStyle(node, "::placeholder").color]);
      for (const [what, colour] of colours) {
        const ratio = contrast(over([...layers, colour]), over(layers));
        const large = parseFloat(style.fontSize) >= 24 || (parseFloat(style.fontSize) >= 18.66 && style.fontWeight >= 700);
        const key = `${what}${colour} ${layers.at(-1)} ${node.className}`;
        if (ratio < (large ? 3 : 4.5) && !seen.has(key)) {
          seen.add(key);
          faults.push(`contrast ${ratio.toFixed(1)} of ${what}${describe(node)}`);
        }
      }
    }
    if (ownText && node.scrollWidth > node.clientWidth + 1 && ["hidden", "clip"].includes(style.overflowX) && style.textOverflow !== "ellipsis") {
      faults.push(`cut: ${describe(node)}`);
    }
    if (isField && !node.labels?.length && !node.ariaLabel) faults.push(`no label: ${node.name}`);
    if (node.matches("button, .button, select, input:not([type=hidden]), nav a, summary")) {
      const box = (node.closest("label") || node).getBoundingClientRect();
      const least = node.type === "checkbox" ? 20 : matchMedia("(max-width: 62rem)").matches ? 39 : 24;
      if (Math.min(box.height, box.width) < least) faults.push(`target of ${Math.round(box.width)} x ${Math.round(box.height)} px: ${describe(node)}`);
    }
  }
  return faults;
}
