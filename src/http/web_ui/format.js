// Formats numbers, sizes and times.

export const plural = (n, one, many = `${one}s`) => `${n} ${n === 1 ? one : many}`;

export function duration(ms) {
  if (ms < 995) return `${Math.round(ms)} ms`;
  if (ms < 9950) return `${(ms / 1000).toFixed(1)} s`;
  if (ms < 99500) return `${Math.round(ms / 1000)} s`;
  if (ms < 7200e3) return `${Math.round(ms / 60e3)} min`;
  if (ms < 172800e3) return `${Math.round(ms / 3600e3)} h`;
  return `${Math.round(ms / 86400e3)} days`;
}

export const ago = (ms) => (ms < 5000 ? 'just now' : `${duration(Math.round(ms / 1000) * 1000).replace('.0', '')} ago`);

export function bytes(n) {
  if (n < 1024) return `${Math.round(n)} B`;
  const units = ['kB', 'MB', 'GB', 'TB'];
  let index = -1;
  do { n /= 1024; index += 1; } while (n >= 1024 && index < 3);
  return `${n.toFixed(n < 10 ? 1 : 0)} ${units[index]}`;
}

export const number = (n) => n.toLocaleString('en-US', { maximumFractionDigits: n < 10 ? 1 : 0 });

/** Times are in UTC, like those that `hactl` prints and accepts. */
export const timeOfDay = (unixMs) => new Date(unixMs).toISOString().slice(11, 19);
export const timestamp = (unixMs) => `${new Date(unixMs).toISOString().slice(0, 10)} ${timeOfDay(unixMs)}`;
