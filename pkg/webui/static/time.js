export const formatTime = (at) => new Date(at).toLocaleTimeString("en-GB");

// formatDateTime returns a local time, after its date unless that is today. Swedish has the dates of ISO 8601.
export function formatDateTime(at) {
  const dateOf = (time) => new Date(time).toLocaleDateString("sv");
  return dateOf(at) === dateOf(Date.now()) ? formatTime(at) : `${dateOf(at)} ${formatTime(at)}`;
}

export function formatAge(ms) {
  const s = Math.floor(ms / 1000);
  if (s < 120) return `${s} s`;
  if (s < 7200) return `${Math.floor(s / 60)} min`;
  if (s < 172_800) return `${Math.floor(s / 3600)} h`;
  return `${Math.floor(s / 86_400)} days`;
}
