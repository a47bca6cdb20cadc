"use strict";
// Renders the timeline in #data. Log content is used only as text or attribute values, never as markup.
(() => {
  const data = JSON.parse(document.getElementById("data").textContent);
  const SVG = "http://www.w3.org/2000/svg";
  const ROW_HEIGHT = 22, HEADING_HEIGHT = 28, INSTANCE_GAP = 8, AXIS_HEIGHT = 30, CHAR_WIDTH = 7.3;
  const HEIGHTS = { node: 8, instance: 8, runner: 14 };
  const FIRST = data.first_index, END = data.last_index + 1;

  // -- DOM helpers ----------------------------------------------------------------------------------------------------

  const byId = (id) => document.getElementById(id);

  function populate(element, attributes, children) {
    for (const [name, value] of Object.entries(attributes)) {
      if (value !== undefined && value !== null) element.setAttribute(name, String(value));
    }
    for (const child of children) element.append(child);
    return element;
  }

  const createHtml = (name, attributes = {}, ...children) => populate(document.createElement(name), attributes, children);
  const createSvg = (name, attributes = {}, ...children) => populate(document.createElementNS(SVG, name), attributes, children);

  const pluralize = (count, noun) => `${count.toLocaleString("en")} ${noun}${count === 1 ? "" : "s"}`;

  // -- lanes ----------------------------------------------------------------------------------------------------------

  const axis = createSvg("svg", { id: "axis", height: AXIS_HEIGHT, "aria-hidden": "true" });
  const names = createSvg("svg", { id: "names" });
  const lanes = createSvg("svg", { id: "lanes" });
  const layers = Object.fromEntries(["grid", "rows", "spans", "labels", "cursor"].map(
    (name) => [name, createSvg("g", { "aria-hidden": name === "spans" ? null : "true" })],
  ));
  const view = { from: FIRST, to: END };
  const allItems = []; // span segments and rejection markers: {lane, element, begin, end, info}
  let width = 800, selected = null;

  function layOut() {
    let y = 0, previousGroup = "";
    for (const lane of data.lanes) {
      const group = lane.sort === "node" ? "Nodes" : "Instances and their runners";
      if (group !== previousGroup) {
        names.append(createSvg("text", { class: "heading", x: 0, y: y + 19 }, group));
        y += HEADING_HEIGHT;
      } else if (lane.sort === "instance") {
        y += INSTANCE_GAP;
      }
      previousGroup = group;
      lane.y = y;
      y += ROW_HEIGHT;
    }
    for (const svg of [names, lanes]) svg.setAttribute("height", y + 6);
    layers.height = y + 6;
  }

  function drawLane(lane, index) {
    const middle = lane.y + ROW_HEIGHT / 2;
    lane.highlight = createSvg("rect", { class: "row", x: 0, y: lane.y, height: ROW_HEIGHT, width: "100%" });
    layers.rows.append(lane.highlight);
    lane.name = createSvg("text", { class: lane.sort, x: lane.sort === "runner" && lane.of ? 16 : 0, y: middle + 4 });
    names.append(lane.name);
    lane.group = createSvg("g", { id: `lane-${index}`, "data-lane": lane.id, "data-sort": lane.sort });
    lane.items = [];
    const height = HEIGHTS[lane.sort];
    for (const segment of lane.stretches) {
      const element = createSvg("rect", {
        class: "span", y: middle - height / 2, height, rx: 2, role: "img", tabindex: -1,
        "data-status": segment.status, "data-begin": segment.begin, "data-end": segment.end,
        "data-stale": segment.stale.length ? segment.stale.join(" ") : null,
        "aria-label": `${lane.id}: ${segment.status}, records ${segment.begin} to ${segment.end - 1}`
          + (segment.stale.length ? `, ${segment.stale.join(", ")}` : ""),
      });
      const item = { lane, element, begin: segment.begin, end: segment.end, info: segment };
      if (segment.stale.length) {
        item.hatch = createSvg("rect", { class: "hatch", y: middle - height / 2, height, rx: 2 });
      }
      addItem(lane, item);
    }
    for (const rejection of lane.refused) {
      const element = createSvg("circle", {
        class: "rejected", cy: middle, r: 4.5, role: "img", tabindex: -1, "data-refused": rejection.index,
        "aria-label": `${lane.id}: report rejected: ${rejection.why}`,
      });
      addItem(lane, { lane, element, begin: rejection.index, end: rejection.index + 1, info: rejection, isRejection: true });
    }
    // Later elements paint on top, so append failures, findings and rejections last.
    const zOrder = (item) => (item.isRejection ? 3 : item.hatch ? 2 : item.info.status === "Failed" ? 1 : 0);
    for (const item of [...lane.items].sort((a, b) => zOrder(a) - zOrder(b))) {
      lane.group.append(item.element, ...(item.hatch ? [item.hatch] : []));
    }
    layers.spans.append(lane.group);
  }

  function addItem(lane, item) {
    item.element.item = item;
    item.indexInLane = lane.items.push(item) - 1;
    allItems.push(item);
  }

  // -- viewport -------------------------------------------------------------------------------------------------------

  const indexToX = (index) => ((index - view.from) / (view.to - view.from)) * width;
  const xToIndex = (x) => view.from + (x / width) * (view.to - view.from);

  function setView(from, to) {
    const size = Math.min(Math.max(to - from, Math.min(2, END - FIRST)), END - FIRST);
    view.from = Math.min(Math.max(from, FIRST), END - size);
    view.to = view.from + size;
    scheduleRender();
  }

  function zoom(factor, center = (view.from + view.to) / 2) {
    const size = (view.to - view.from) * factor;
    const fraction = (center - view.from) / (view.to - view.from);
    setView(center - size * fraction, center + size * (1 - fraction));
  }

  const pan = (fraction) => setView(view.from + (view.to - view.from) * fraction, view.to + (view.to - view.from) * fraction);

  let renderPending = false;
  function scheduleRender() {
    if (renderPending) return;
    renderPending = true;
    requestAnimationFrame(() => { renderPending = false; render(); });
  }

  function render() {
    const labels = [];
    for (const item of allItems) positionItem(item, labels);
    layers.labels.replaceChildren(...labels);
    drawAxis();
  }

  function positionItem(item, labels) {
    const isVisible = item.end > view.from && item.begin < view.to;
    for (const shape of [item.element, item.hatch]) {
      if (shape) isVisible ? shape.removeAttribute("display") : shape.setAttribute("display", "none");
    }
    if (!isVisible) return;
    if (item.isRejection) {
      item.element.setAttribute("cx", Math.min(Math.max(indexToX(item.begin + 0.5), 5), width - 5));
      return;
    }
    // Clamp off-screen edges, because browsers do not draw extremely wide rectangles.
    const left = Math.max(indexToX(item.begin), -9), right = Math.min(indexToX(item.end), width + 9);
    const size = Math.max(right - left - (right - left > 5 ? 1 : 0), 1.5);
    for (const shape of [item.element, item.hatch]) {
      if (!shape) continue;
      shape.setAttribute("x", left.toFixed(2));
      shape.setAttribute("width", size.toFixed(2));
    }
    const visibleWidth = Math.min(right, width) - Math.max(left, 0);
    if (item.lane.sort === "runner" && visibleWidth > 14 + item.info.status.length * 6.5) {
      labels.push(createSvg("text", {
        class: "span-label", x: (Math.max(left, 0) + 6).toFixed(1), y: item.lane.y + ROW_HEIGHT / 2 + 4, "data-label-status": item.info.status,
        "data-on": item.hatch ? "hatch" : null,
      }, item.info.status));
    }
  }

  function drawAxis() {
    const size = view.to - view.from;
    const minStep = Math.max((size * 90) / width, 1), power = 10 ** Math.floor(Math.log10(minStep));
    const step = Math.max(1, [1, 2, 5, 10].map((value) => value * power).find((value) => value >= minStep));
    const ticks = [], lines = [];
    for (let index = Math.ceil(view.from / step) * step; index < view.to; index += step) {
      const x = indexToX(index + 0.5);
      if (x > width) break;
      lines.push(createSvg("line", { class: "grid", x1: x, x2: x, y1: 0, y2: layers.height }));
      const labelX = Math.min(Math.max(x, 4 * String(index).length), width - 4 * String(index).length);
      ticks.push(createSvg("text", { x: labelX, y: 17 }, index.toLocaleString("en")));
    }
    if (size < END - FIRST) {
      const total = END - FIRST;
      const left = ((view.from - FIRST) / total) * width, thumbWidth = Math.max((size / total) * width, 6);
      ticks.push(createSvg("rect", { class: "window", x: Math.min(left, width - thumbWidth), y: AXIS_HEIGHT - 4, width: thumbWidth, height: 3, rx: 1.5 }));
    }
    axis.replaceChildren(...ticks);
    layers.grid.replaceChildren(...lines);
  }

  function fitNames() {
    const columns = Math.floor((names.clientWidth || 240) / CHAR_WIDTH) - 1;
    for (const lane of data.lanes) {
      const maxChars = columns - (lane.sort === "runner" && lane.of ? 2 : 0), half = Math.floor((maxChars - 1) / 2);
      const short = lane.id.length <= maxChars ? lane.id : `${lane.id.slice(0, half)}\u2026${lane.id.slice(-half)}`;
      lane.name.replaceChildren(short, createSvg("title", {}, lane.id));
    }
  }

  // -- detail panel ---------------------------------------------------------------------------------------------------

  const detail = byId("detail");

  function showDetail(item) {
    for (const lane of data.lanes) lane.highlight.classList.toggle("highlighted", item !== null && lane === item.lane);
    if (item === null) {
      detail.replaceChildren(createHtml("p", { class: "note" },
        "Hover over a span, or select one with Tab and the arrow keys. Zoom: Ctrl+wheel, + or -. Pan: drag or Shift+arrow. Reset: 0."));
      return;
    }
    const list = createHtml("dl");
    const addRow = (name, text, kind) => {
      if (text !== null && text !== undefined && text !== "") {
        list.append(createHtml("dt", {}, name), createHtml("dd", kind ? { class: kind } : {}, String(text)));
      }
    };
    (item.isRejection ? addRejectionRows : addSpanRows)(item.info, addRow);
    const findings = item.isRejection ? [] : data.findings.filter(
      (finding) => finding.id === item.lane.id && item.info.stale.includes(finding.kind) && finding.since_index < item.end,
    );
    for (const finding of findings) {
      addRow(finding.kind, finding.why, "finding");
      addRow("remedy", finding.remedy, finding.look ? "" : "id");
      addRow("check", finding.look, "id");
    }
    detail.replaceChildren(
      createHtml("h2", {}, createSwatch(item), item.isRejection ? "Report rejected" : item.info.status, createHtml("span", { class: "id" }, item.lane.id)),
      list,
    );
  }

  function addSpanRows(info, addRow) {
    const last = info.to_index === null ? data.last_index : info.to_index - 1;
    const until = info.to_index === null ? `${last}, ongoing` : String(last);
    addRow("records", `${info.from_index} to ${until} (${pluralize(last - info.from_index + 1, "record")})`);
    addRow("time", info.from_at && `${info.from_at}${info.to_at ? ` to ${info.to_at}` : ""}`);
    if (info.row === null) {
      addRow("started", "before the displayed range");
    } else {
      addRow("start event", `record ${info.row.index}, ${info.row.type}: ${info.row.what}`);
      addRow("origin", info.row.by && `${info.row.by}${info.row.client ? ` for ${info.row.client}` : ""}`);
      addRow("caused by", info.row.cause !== null ? `record ${info.row.cause}` : null);
    }
    addRow("error", info.error);
  }

  function addRejectionRows(info, addRow) {
    addRow("position", `record ${info.index} (rejected reports are not in the event log)`);
    addRow("reason", info.why);
  }

  function createSwatch(item) {
    const children = item.isRejection
      ? [createSvg("circle", { class: "rejected", cx: 9, cy: 6, r: 4 })]
      : [createSvg("rect", { class: "span", width: 18, height: 12, rx: 2, "data-status": item.info.status })];
    if (item.hatch) children.push(createSvg("rect", { class: "hatch", width: 18, height: 12, rx: 2 }));
    return createSvg("svg", { width: 18, height: 12, "aria-hidden": "true" }, ...children);
  }

  function select(item) {
    if (selected) {
      selected.element.classList.remove("selected");
      selected.element.setAttribute("tabindex", "-1");
    }
    selected = item;
    item.element.classList.add("selected");
    item.element.setAttribute("tabindex", "0");
    showDetail(item);
  }

  // -- navigation -----------------------------------------------------------------------------------------------------

  function reveal(item) {
    const size = view.to - view.from, itemSize = item.end - item.begin;
    if (item.begin < view.from || item.end > view.to || (itemSize / size) * width < 3) {
      const targetSize = (itemSize / size) * width < 3 ? Math.max(itemSize * 12, 20) : Math.max(size, itemSize * 1.2);
      setView(item.begin + itemSize / 2 - targetSize / 2, item.begin + itemSize / 2 + targetSize / 2);
    }
    select(item); // background windows do not fire focus events
    item.element.focus({ preventScroll: true });
    const box = item.element.getBoundingClientRect();
    if (box.top < AXIS_HEIGHT + 8 || box.bottom > window.innerHeight - detail.offsetHeight - 8) {
      window.scrollBy({ top: box.top - window.innerHeight / 2 + detail.offsetHeight / 2 });
    }
  }

  function revealFinding(finding) {
    const lane = data.lanes.find((candidate) => candidate.id === finding.id);
    const item = lane && (lane.items.find(
      (segment) => !segment.isRejection && segment.info.stale.includes(finding.kind) && segment.end > finding.since_index,
    ) || lane.items[0]);
    if (!item) return;
    reveal(item);
    for (const segment of lane.items.filter((candidate) => !candidate.isRejection && candidate.info.stale.includes(finding.kind))) {
      segment.element.classList.add("flash");
      setTimeout(() => segment.element.classList.remove("flash"), 2000);
    }
  }

  function findNeighbor(item, dx, dy) {
    if (dy === 0) return item.lane.items[item.indexInLane + dx];
    const middle = (Math.max(item.begin, view.from) + Math.min(item.end, view.to)) / 2;
    const distance = (candidate) => Math.max(candidate.begin - middle, middle - candidate.end, 0);
    for (let index = data.lanes.indexOf(item.lane) + dy; data.lanes[index]; index += dy) {
      const { items } = data.lanes[index];
      if (items.length) return items.reduce((best, candidate) => (distance(candidate) < distance(best) ? candidate : best));
    }
    return undefined;
  }

  // -- header, legend and input ---------------------------------------------------------------------------------------

  function renderHeader() {
    const counts = ["node", "instance", "runner"].map(
      (sort) => pluralize(data.lanes.filter((lane) => lane.sort === sort).length, sort),
    );
    const times = data.first_at ? `, ${data.first_at} to ${data.last_at}` : "";
    byId("summary").textContent =
      `Records ${data.first_index.toLocaleString("en")} to ${data.last_index.toLocaleString("en")}${times}: ${counts.join(", ")}`;
    const section = byId("findings");
    section.append(createHtml("h2", {}, data.findings.length ? pluralize(data.findings.length, "finding") : "No findings"));
    if (data.findings.length) section.append(createHtml("ol", {}, ...data.findings.map(renderFinding)));
    const notes = [
      data.elsewhere && `${pluralize(data.elsewhere, "finding")} outside this range`,
      data.left_out && `The ${data.left_out.toLocaleString("en")} oldest finished spans are omitted. Use --from and --to to select a range.`,
    ];
    for (const note of notes) if (note) section.append(createHtml("p", { class: "note" }, note));
  }

  function renderFinding(finding) {
    const laneIndex = data.lanes.findIndex((lane) => lane.id === finding.id);
    const name = createHtml(laneIndex < 0 ? "span" : "a", { class: "id", href: laneIndex < 0 ? null : `#lane-${laneIndex}` }, finding.id);
    if (laneIndex >= 0) name.addEventListener("click", (event) => { event.preventDefault(); revealFinding(finding); });
    const until = finding.until_index === null ? "" : ` until ${finding.until_index}`;
    return createHtml("li", { "data-finding": finding.kind },
      createHtml("p", {}, createHtml("span", { class: "kind" }, finding.kind), name,
        createHtml("span", { class: "when" }, `since record ${finding.since_index}${until}`)),
      createHtml("p", {}, finding.why),
      finding.look ? createHtml("p", {}, `${finding.remedy} `, createHtml("code", {}, finding.look))
        : createHtml("p", {}, createHtml("code", {}, finding.remedy)));
  }

  function renderLegend() {
    const order = ["Present", "Placed", "Idle", "Connecting", "Connected", "Loading", "Loaded", "WarmingUp", "Ready", "Running", "ShuttingDown", "Failed"];
    const used = new Set(allItems.filter((item) => !item.isRejection).map((item) => item.info.status));
    const statuses = [...order.filter((status) => used.has(status)), ...[...used].filter((status) => !order.includes(status))];
    const entries = statuses.map((status) => [{ info: { status } }, status]);
    if (allItems.some((item) => item.hatch)) entries.push([{ info: { status: "" }, hatch: true }, "stale"]);
    if (allItems.some((item) => item.isRejection)) entries.push([{ isRejection: true }, "report rejected"]);
    byId("legend").append(...entries.map(([item, label]) => createHtml("li", {}, createSwatch(item), label)));
  }

  function showCursor(event) {
    const x = event.clientX - lanes.getBoundingClientRect().left;
    const index = Math.min(Math.max(Math.floor(xToIndex(x)), FIRST), END - 1), label = index.toLocaleString("en");
    const half = label.length * 3.6 + 4, labelX = Math.min(Math.max(x, half), width - half);
    layers.cursor.replaceChildren(createSvg("line", { class: "cursor", x1: x, x2: x, y1: 0, y2: layers.height }));
    for (const element of axis.querySelectorAll(".cursor, .cursor-backdrop")) element.remove();
    axis.append(
      createSvg("rect", { class: "cursor-backdrop", x: labelX - half, width: half * 2, y: 4, height: 18 }),
      createSvg("text", { class: "cursor", x: labelX, y: 17 }, label),
    );
  }

  function hideCursor() {
    layers.cursor.replaceChildren();
    for (const element of axis.querySelectorAll(".cursor, .cursor-backdrop")) element.remove();
    showDetail(selected);
  }

  function bindPointerEvents() {
    let dragStart = null;
    lanes.addEventListener("pointermove", (event) => {
      showCursor(event);
      if (dragStart && Math.abs(event.clientX - dragStart.x) > 3) {
        lanes.classList.add("dragging");
        const offset = ((dragStart.x - event.clientX) / width) * (view.to - view.from);
        setView(dragStart.from + offset, dragStart.from + offset + (view.to - view.from));
      } else if (!dragStart && event.target.item) {
        showDetail(event.target.item);
      }
    });
    lanes.addEventListener("pointerdown", (event) => {
      if (event.button === 0) dragStart = { x: event.clientX, from: view.from };
    });
    window.addEventListener("pointerup", () => { dragStart = null; lanes.classList.remove("dragging"); });
    lanes.addEventListener("pointerleave", hideCursor);
    lanes.addEventListener("focusin", (event) => { if (event.target.item) select(event.target.item); });
    lanes.addEventListener("wheel", (event) => {
      const panDelta = event.shiftKey ? event.deltaY || event.deltaX : event.deltaX;
      if (event.ctrlKey || event.metaKey) {
        zoom(Math.exp(Math.max(-60, Math.min(60, event.deltaY)) * 0.006), xToIndex(event.clientX - lanes.getBoundingClientRect().left));
      } else if (panDelta !== 0 && (event.shiftKey || Math.abs(panDelta) > Math.abs(event.deltaY))) {
        pan(panDelta / width);
      } else {
        return;
      }
      event.preventDefault();
    }, { passive: false });
  }

  function bindKeyboardEvents() {
    const center = () => (selected && selected.end > view.from && selected.begin < view.to
      ? (Math.max(selected.begin, view.from) + Math.min(selected.end, view.to)) / 2 : undefined);
    const keys = {
      "+": () => zoom(1 / 1.6, center()), "=": () => zoom(1 / 1.6, center()), "-": () => zoom(1.6, center()),
      0: () => setView(FIRST, END),
    };
    const arrows = { ArrowLeft: [-1, 0], ArrowRight: [1, 0], ArrowUp: [0, -1], ArrowDown: [0, 1] };
    document.addEventListener("keydown", (event) => {
      if (event.ctrlKey || event.metaKey || event.altKey) return;
      const focused = document.activeElement && document.activeElement.item;
      if (keys[event.key]) {
        keys[event.key]();
      } else if (arrows[event.key] && focused && !event.shiftKey) {
        const next = findNeighbor(focused, ...arrows[event.key]);
        if (next) reveal(next);
      } else if (arrows[event.key] && arrows[event.key][0] !== 0) {
        pan(arrows[event.key][0] * 0.2);
      } else {
        return;
      }
      event.preventDefault();
    });
    byId("in").addEventListener("click", keys["+"]);
    byId("out").addEventListener("click", keys["-"]);
    byId("all").addEventListener("click", keys[0]);
  }

  function init() {
    const pattern = createSvg("pattern", { id: "stale", width: 6, height: 6, patternUnits: "userSpaceOnUse", patternTransform: "rotate(45)" },
      createSvg("line", { class: "hatch-line", x1: 0, x2: 0, y1: 0, y2: 6 }));
    lanes.append(createSvg("defs", {}, pattern), layers.grid, layers.rows, layers.spans, layers.labels, layers.cursor);
    byId("chart").append(createHtml("div", { id: "corner" }), axis, names, lanes);
    layOut();
    data.lanes.forEach(drawLane);
    renderHeader();
    renderLegend();
    showDetail(null);
    // Tab reaches the first span; the arrow keys reach the others.
    if (allItems.length) allItems[0].element.setAttribute("tabindex", "0");
    const measure = () => {
      width = lanes.clientWidth || 800;
      fitNames();
      render();
    };
    measure();
    new ResizeObserver(measure).observe(byId("chart"));
    bindPointerEvents();
    bindKeyboardEvents();
  }

  init();
})();
