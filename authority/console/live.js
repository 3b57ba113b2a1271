// Live updates. The authority's events carry no data: each one means that the view should read its data again.

/** Wait before a stream that has ended is opened again. */
const REOPEN_MS = 5000;

/**
 * Listens until the returned function is called. `onState` learns whether the stream is open. `onEnd` is called when
 * the authority ends it, for example because the session has ended.
 */
export function listen({ onChange, onState, onEnd }) {
  let source, timer;
  const close = () => (source?.close(), clearTimeout(timer));
  function ended() {
    close();
    timer = setTimeout(open, REOPEN_MS);
    onState(false);
    onEnd();
  }
  function open() {
    close();
    // A browser has only six connections to a host, so a tab in the background gives its stream up.
    if (document.hidden) return;
    source = new EventSource('../v1/events');
    source.onopen = () => onState(true);
    source.onerror = () => (source.readyState === EventSource.CLOSED ? ended() : onState(false));
    source.addEventListener('records', onChange);
    source.addEventListener('measurements', onChange);
    source.addEventListener('end', ended);
  }
  document.addEventListener('visibilitychange', open);
  open();
  return () => (close(), document.removeEventListener('visibilitychange', open));
}
