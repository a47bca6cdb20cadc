"use strict";
// Renders the timeline in #data. Log content is used only as text or attribute values, never as markup.
(() => {
  const data = JSON.parse(document.getElementById("data").textContent);
  const SVG = "http://www.w3.org/2000/svg";
  const ROW_HEIGHT = 22, HEADING_HEIGHT = 28, INSTANCE_GAP = 8, AXIS_HEIGHT = 30, CHAR_WIDTH = 7.3;
  const HEIGHTS = { node: 14, instance: 8, runner: 14 };
  const INCIDENT_HEIGHT = 16, MIN_INCIDENT_WIDTH = 6;

  // Times are shown in the reader's time zone.
  const getUtcOffset = (time) => -new Date(time).getTimezoneOffset() * 60000;
  const toLocal = (time) => new Date(time + getUtcOffset(time)).toISOString().replace("T", " ");
  const getZone = (time) => new Intl.DateTimeFormat("en", { timeZoneName: "short" }).formatToParts(time).at(-1).value;
  function formatTime(at, length = 19) {
    const time = Date.parse(at);
    return Number.isNaN(time) ? at : `${toLocal(time).slice(0, length)} ${getZone(time)}`;
  }
  for (const incident of data.incidents) incident.start = incident.at ? formatTime(incident.at) : `record ${incident.since_index}`;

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

  // -- scales ---------------------------------------------------------------------------------------------------------
  // A scale maps record indexes to positions on the axis, from `first` to `end`.

  const recordScale = {
    first: data.first_index, end: data.last_index + 1, minSize: 2, revealSize: 20, tickOffset: 0.5,
    locate: (index) => index,
    chooseStep(minStep) {
      const power = 10 ** Math.floor(Math.log10(Math.max(minStep, 1)));
      return [1, 2, 5, 10].map((value) => value * power).find((value) => value >= minStep);
    },
    format: (position) => Math.floor(position).toLocaleString("en"),
    caption: () => "Record",
  };

  // Returns the known [index, time] pairs in order. Masters' clocks differ, so time is clamped to never decrease.
  function collectAnchors() {
    const pairs = [
      [data.first_index, data.first_at], [data.last_index, data.last_at],
      ...data.lanes.flatMap((lane) => lane.spans).flatMap((span) => [[span.from_index, span.from_at], [span.to_index, span.to_at]]),
      ...data.incidents.flatMap((incident) => [[incident.since_index, incident.at], [incident.until_index, incident.until_at]]),
    ].map(([index, at]) => [index, Date.parse(at)]).filter(
      ([index, time]) => index !== null && index >= data.first_index && index <= data.last_index && !Number.isNaN(time),
    );
    let latest = -Infinity;
    return [...new Map(pairs)].sort((a, b) => a[0] - b[0]).map(([index, time]) => [index, latest = Math.max(latest, time)]);
  }

  // Positions are milliseconds since the epoch. Returns null for a log without timestamps.
  function createTimeScale() {
    const anchors = collectAnchors();
    if (anchors.length < 2 || anchors[0][1] === anchors.at(-1)[1]) return null;
    // The margin after the last record keeps the final statuses visible.
    const first = anchors[0][1], end = first + (anchors.at(-1)[1] - first) * 1.05;
    anchors.push([data.last_index + 1, end]);
    const SECOND = 1000, MINUTE = 60 * SECOND, HOUR = 60 * MINUTE, DAY = 24 * HOUR;
    const steps = [
      ...[SECOND, MINUTE].flatMap((unit) => [1, 2, 5, 10, 15, 30].map((count) => count * unit)),
      ...[1, 2, 3, 6, 12].map((count) => count * HOUR),
    ];
    return {
      first, end, minSize: 10, revealSize: SECOND, tickOffset: 0,
      locate(index) {
        let low = 0, high = anchors.length - 1;
        while (high - low > 1) {
          const middle = (low + high) >> 1;
          if (anchors[middle][0] <= index) low = middle; else high = middle;
        }
        const [[fromIndex, fromTime], [toIndex, toTime]] = [anchors[low], anchors[high]];
        return fromTime + ((index - fromIndex) / (toIndex - fromIndex)) * (toTime - fromTime);
      },
      chooseStep: (minStep) => (minStep < SECOND ? recordScale.chooseStep(minStep)
        : steps.find((step) => step >= minStep) || recordScale.chooseStep(minStep / DAY) * DAY),
      format: (time, step = 0) => toLocal(time).slice(...(step >= DAY ? [0, 10] : step >= HOUR ? [5, 16] : [11, step >= SECOND ? 19 : 23])),
      caption: (time) => `${toLocal(time).slice(0, 10)} (${getZone(time)})`,
    };
  }

  const timeScale = createTimeScale();
  let scale = timeScale || recordScale;

  function setScale(newScale) {
    scale = newScale;
    const locate = (index) => scale.locate(Math.min(Math.max(index, recordScale.first), recordScale.end));
    for (const item of allItems) {
      // A rejected report has a time of its own, but no record.
      const time = item.isRejection && scale === timeScale ? Date.parse(item.info.at) : NaN;
      [item.begin, item.end] = time >= scale.first && time < scale.end ? [time, time] : item.records.map(locate);
    }
    byId("scale").textContent = scale === timeScale ? "By record" : "By time";
    setView(scale.first, scale.end);
  }

  // -- lanes ----------------------------------------------------------------------------------------------------------

  const axis = createSvg("svg", { id: "axis", height: AXIS_HEIGHT, "aria-hidden": "true" });
  const names = createSvg("svg", { id: "names" });
  const lanes = createSvg("svg", { id: "lanes" });
  const layers = Object.fromEntries(["grid", "rows", "bands", "spans", "labels", "cursor"].map(
    (name) => [name, createSvg("g", { "aria-hidden": name === "spans" ? null : "true" })],
  ));
  const view = { from: scale.first, to: scale.end };
  const allItems = []; // spans, rejections and incidents: {lane, element, records, begin, end, info}
  const markedIncidents = data.incidents.filter((incident) => incident.since_index !== null);
  const incidentLanes = [...new Set(markedIncidents.map((incident) => incident.kind))].map(
    (kind) => ({ entity_type: "incidents", kind, id: kind.replaceAll("_", " "), spans: [], rejections: [] }),
  );
  data.lanes.unshift(...incidentLanes);
  let width = 800, selected = null;

  function layOut() {
    let y = 0, previousGroup = "";
    for (const lane of data.lanes) {
      const group = { incidents: "Incidents", node: "Nodes" }[lane.entity_type] || "Instances and their runners";
      if (group !== previousGroup) {
        names.append(createSvg("text", { class: "heading", x: 0, y: y + 19 }, group));
        y += HEADING_HEIGHT;
      } else if (lane.entity_type === "instance") {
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
    lane.name = createSvg("text", { class: lane.entity_type, x: lane.entity_type === "runner" && lane.instance_id ? 16 : 0, y: middle + 4 });
    names.append(lane.name);
    lane.group = createSvg("g", { id: `lane-${index}`, "data-lane": lane.kind ? null : lane.id, "data-type": lane.entity_type });
    lane.items = [];
    for (const incident of markedIncidents) if (incident.kind === lane.kind) drawIncident(lane, incident, middle);
    const height = HEIGHTS[lane.entity_type];
    for (const segment of lane.spans) {
      const element = createSvg("rect", {
        class: "span", y: middle - height / 2, height, rx: 2, role: "img", tabindex: -1,
        "data-status": segment.status, "data-begin": segment.begin, "data-end": segment.end,
        "data-stale": segment.stale.length ? segment.stale.join(" ") : null,
        "aria-label": `${formatLaneName(lane)}: ${segment.status}, records ${segment.begin} to ${segment.end - 1}`
          + (segment.stale.length ? `, ${segment.stale.join(", ")}` : ""),
      });
      const item = { lane, element, records: [segment.begin, segment.end], info: segment };
      if (segment.stale.length) {
        item.hatch = createSvg("rect", { class: "hatch", y: middle - height / 2, height, rx: 2 });
      }
      addItem(lane, item);
    }
    for (const rejection of lane.rejections) {
      const element = createSvg("circle", {
        class: "rejected", cy: middle, r: 4.5, role: "img", tabindex: -1, "data-refused": rejection.index,
        "aria-label": `${lane.id}: report rejected: ${rejection.why}`,
      });
      addItem(lane, { lane, element, records: [rejection.index, rejection.index + 1], info: rejection, isRejection: true });
    }
    // Later elements paint on top, so append failures, findings and rejections last.
    const zOrder = (item) => (item.isRejection ? 3 : item.hatch ? 2 : ["Failed", "Lost", "Impaired"].includes(item.info.status) ? 1 : 0);
    for (const item of [...lane.items].sort((a, b) => zOrder(a) - zOrder(b))) {
      lane.group.append(item.element, ...(item.hatch ? [item.hatch] : []));
    }
    layers.spans.append(lane.group);
  }

  const formatLaneName = (lane) => (lane.label && !lane.label.endsWith(`(${lane.id})`) && lane.label !== lane.id
    ? `${lane.label} ${lane.id}` : lane.label || lane.id);

  function drawIncident(lane, incident, middle) {
    const y = middle - INCIDENT_HEIGHT / 2;
    const element = createSvg("rect", {
      class: "incident", y, height: INCIDENT_HEIGHT, rx: 3, role: "img", tabindex: -1,
      "data-outcome": incident.status, "aria-label": `${incident.start}: ${incident.title}`,
    });
    const band = createSvg("rect", { class: "band", y, height: layers.height - y, "data-outcome": incident.status });
    layers.bands.append(band);
    const records = [incident.since_index, incident.until_index ?? recordScale.end];
    incident.item = { lane, element, band, records, info: incident, isIncident: true };
    addItem(lane, incident.item);
  }

  function addItem(lane, item) {
    item.element.item = item;
    item.indexInLane = lane.items.push(item) - 1;
    allItems.push(item);
  }

  // -- viewport -------------------------------------------------------------------------------------------------------

  const positionToX = (position) => ((position - view.from) / (view.to - view.from)) * width;
  const xToPosition = (x) => view.from + (x / width) * (view.to - view.from);

  function setView(from, to) {
    const size = Math.min(Math.max(to - from, scale.minSize), scale.end - scale.first);
    view.from = Math.min(Math.max(from, scale.first), scale.end - size);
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
    const isVisible = item.end >= view.from && item.begin < view.to;
    for (const shape of [item.element, item.hatch, item.band]) {
      if (shape) isVisible ? shape.removeAttribute("display") : shape.setAttribute("display", "none");
    }
    if (!isVisible) return;
    if (item.isRejection) {
      item.element.setAttribute("cx", Math.min(Math.max(positionToX(item.begin + scale.tickOffset), 5), width - 5));
      return;
    }
    // Clamp off-screen edges, because browsers do not draw extremely wide rectangles.
    const left = Math.max(positionToX(item.begin), -9), right = Math.min(positionToX(item.end), width + 9);
    const size = Math.max(right - left - (right - left > 5 ? 1 : 0), item.isIncident ? MIN_INCIDENT_WIDTH : 1.5);
    for (const shape of [item.element, item.hatch, item.band]) {
      if (!shape) continue;
      shape.setAttribute("x", left.toFixed(2));
      shape.setAttribute("width", size.toFixed(2));
    }
    const visibleWidth = Math.min(right, width) - Math.max(left, 0);
    const texts = item.isIncident ? [item.info.title, item.info.host] : ["Present", "Placed"].includes(item.info.status) ? [] : [item.info.status];
    const text = texts.find((candidate) => candidate && visibleWidth > 14 + candidate.length * 6.5);
    // Incidents of one kind can overlap; the later one is on top.
    const next = item.isIncident && item.lane.items[item.indexInLane + 1];
    if (text && !(next && positionToX(next.begin) < Math.max(left, 0) + 6 + text.length * 6.5)) {
      labels.push(createSvg("text", {
        class: "span-label", x: (Math.max(left, 0) + 6).toFixed(1), y: item.lane.y + ROW_HEIGHT / 2 + 4,
        "data-label-status": item.isIncident ? "incident" : item.info.status, "data-on": item.hatch ? "hatch" : null,
      }, text));
    }
  }

  function drawAxis() {
    const size = view.to - view.from, step = scale.chooseStep((size * (scale === timeScale ? 120 : 90)) / width);
    const ticks = [], lines = [];
    const shift = scale === timeScale ? getUtcOffset(view.from) : 0;
    for (let position = Math.ceil((view.from + shift) / step) * step - shift; position < view.to; position += step) {
      const x = positionToX(position + scale.tickOffset), label = scale.format(position, step);
      if (x > width) break;
      lines.push(createSvg("line", { class: "grid", x1: x, x2: x, y1: 0, y2: layers.height }));
      ticks.push(createSvg("text", { x: Math.min(Math.max(x, 4 * label.length), width - 4 * label.length), y: 17 }, label));
    }
    byId("corner").textContent = scale.caption(view.from);
    if (size < scale.end - scale.first) {
      const total = scale.end - scale.first;
      const left = ((view.from - scale.first) / total) * width, thumbWidth = Math.max((size / total) * width, 6);
      ticks.push(createSvg("rect", { class: "window", x: Math.min(left, width - thumbWidth), y: AXIS_HEIGHT - 4, width: thumbWidth, height: 3, rx: 1.5 }));
    }
    axis.replaceChildren(...ticks);
    layers.grid.replaceChildren(...lines);
  }

  function fitNames() {
    const columns = Math.floor((names.clientWidth || 240) / CHAR_WIDTH) - 1;
    for (const lane of data.lanes) {
      const maxChars = columns - (lane.entity_type === "runner" && lane.instance_id ? 2 : 0);
      const name = formatLaneName(lane), split = (lane.label || lane.id).length;
      const short = name.length <= maxChars ? name : `${name.slice(0, maxChars - 1)}\u2026`;
      lane.name.replaceChildren(short.slice(0, split), createSvg("tspan", {}, short.slice(split)), createSvg("title", {}, name));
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
    if (item.isIncident) {
      for (const key of ["start", "outcome", "cause", "recurs"]) addRow(key, item.info[key]);
      for (const line of item.info.then) addRow("then", line);
      addRow("effect", item.info.effect);
      addRow("next", item.info.next, "id");
      addRow("advice", item.info.advice);
      addRow("remedy", item.info.remedy, "id");
      detail.replaceChildren(createHtml("h2", {}, item.info.title), list);
      return;
    }
    (item.isRejection ? addRejectionRows : addSpanRows)(item.info, addRow);
    const findings = item.isRejection ? [] : data.findings.filter(
      (finding) => finding.id === item.lane.id && item.info.stale.includes(finding.kind) && finding.since_index < item.info.end,
    );
    for (const finding of findings) {
      addRow(finding.kind, finding.why, "finding");
      addRow("remedy", finding.remedy, finding.look ? "" : "id");
      addRow("check", finding.look, "id");
    }
    detail.replaceChildren(
      createHtml("h2", {}, createSwatch(item), item.isRejection ? "Report rejected" : item.info.status, createHtml("span", { class: "id" }, formatLaneName(item.lane))),
      list,
    );
  }

  function addSpanRows(info, addRow) {
    const last = info.to_index === null ? data.last_index : info.to_index - 1;
    const until = info.to_index === null ? `${last}, ongoing` : String(last);
    addRow("records", `${info.from_index} to ${until} (${pluralize(last - info.from_index + 1, "record")})`);
    addRow("time", info.from_at && `${formatTime(info.from_at, 23)}${info.to_at ? ` to ${formatTime(info.to_at, 23)}` : ""}`);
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
    addRow("position", `${info.at || `record ${info.index}`} (rejected reports are not in the event log)`);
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
      const targetSize = (itemSize / size) * width < 3 ? Math.max(itemSize * 12, scale.revealSize) : Math.max(size, itemSize * 1.2);
      setView(item.begin + itemSize / 2 - targetSize / 2, item.begin + itemSize / 2 + targetSize / 2);
    }
    render(); // a hidden element cannot take the focus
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
      (segment) => !segment.isRejection && segment.info.stale.includes(finding.kind) && segment.info.end > finding.since_index,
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
      (type) => pluralize(data.lanes.filter((lane) => lane.entity_type === type).length, type),
    );
    const times = data.first_at ? `, ${formatTime(data.first_at)} to ${formatTime(data.last_at)}` : "";
    byId("summary").textContent =
      `Records ${data.first_index.toLocaleString("en")} to ${data.last_index.toLocaleString("en")}${times}: ${counts.join(", ")}`;
    byId("incidents").append(createHtml("h2", {}, data.incidents.length ? data.headline : "No incidents"));
    // Ongoing incidents come first, because the list scrolls.
    const isOngoing = (incident) => incident.status === "ongoing";
    const incidents = [...data.incidents].sort((a, b) => isOngoing(b) - isOngoing(a));
    if (incidents.length) byId("incidents").append(createHtml("ol", {}, ...incidents.map(renderIncident)));
    const section = byId("findings");
    section.append(createHtml("h2", {}, data.findings.length ? pluralize(data.findings.length, "finding") : "No stale or inconsistent state"));
    if (data.findings.length) section.append(createHtml("ol", {}, ...data.findings.map(renderFinding)));
    const notes = [
      data.findings_out_of_range && `${pluralize(data.findings_out_of_range, "finding")} outside this range`,
      data.spans_omitted && `The ${data.spans_omitted.toLocaleString("en")} oldest finished spans are omitted. Use --from and --to to select a range.`,
    ];
    for (const note of notes) if (note) section.append(createHtml("p", { class: "note" }, note));
  }

  function renderIncident(incident) {
    const { item } = incident;
    const title = createHtml(item ? "a" : "span", { class: "title", href: item ? "#chart" : null }, incident.title);
    if (item) {
      title.addEventListener("click", (event) => {
        event.preventDefault();
        const margin = Math.max((item.end - item.begin) / 2, scale.revealSize);
        setView(item.begin - margin, item.end + margin);
        reveal(item);
      });
    }
    return createHtml("li", { "data-incident": incident.kind, "data-outcome": incident.status },
      createHtml("p", {}, title, createHtml("span", { class: "when" }, incident.start), " ",
        createHtml("span", { class: "outcome" }, incident.outcome)),
      createHtml("p", {}, `Cause: ${incident.cause}. ${incident.recurs ? `It recurs ${incident.recurs}. ` : ""}${incident.then.map((line) => `Then ${line}. `).join("")}Effect: ${incident.effect}.${incident.advice ? ` Advice: ${incident.advice}.` : ""}`),
      createHtml("p", {}, ...[incident.next, incident.remedy].filter(Boolean).map((command) => createHtml("code", {}, command))));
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
    const order = ["Present", "Impaired", "Lost", "Stopped", "Placed", "Idle", "Connecting", "Connected", "Loading", "Loaded", "WarmingUp", "Ready", "Running", "ShuttingDown", "Failed"];
    const used = new Set(allItems.filter((item) => !item.isRejection && !item.isIncident).map((item) => item.info.status));
    const statuses = [...order.filter((status) => used.has(status)), ...[...used].filter((status) => !order.includes(status))];
    const entries = statuses.map((status) => [{ info: { status } }, status]);
    if (allItems.some((item) => item.hatch)) entries.push([{ info: { status: "" }, hatch: true }, "stale"]);
    if (allItems.some((item) => item.isRejection)) entries.push([{ isRejection: true }, "report rejected"]);
    byId("legend").append(...entries.map(([item, label]) => createHtml("li", {}, createSwatch(item), label)));
  }

  function showCursor(event) {
    const x = event.clientX - lanes.getBoundingClientRect().left;
    const label = scale.format(Math.min(Math.max(xToPosition(x), scale.first), scale.end - 1));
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
        zoom(Math.exp(Math.max(-60, Math.min(60, event.deltaY)) * 0.006), xToPosition(event.clientX - lanes.getBoundingClientRect().left));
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
      0: () => setView(scale.first, scale.end),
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
    lanes.append(createSvg("defs", {}, pattern), layers.grid, layers.rows, layers.bands, layers.spans, layers.labels, layers.cursor);
    byId("chart").append(createHtml("div", { id: "corner" }), axis, names, lanes);
    layOut();
    data.lanes.forEach(drawLane);
    setScale(scale);
    byId("scale").hidden = timeScale === null;
    byId("scale").addEventListener("click", () => setScale(scale === timeScale ? recordScale : timeScale));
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
