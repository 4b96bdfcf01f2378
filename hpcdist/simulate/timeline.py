"""Timeline events (what each rank did, and when) of real or simulated graphs, and their export as a Chrome trace."""

from hpcdist.graph.events import LANE, event_of
from hpcdist.timeline.chrome import LANES, Event, chrome_trace, write_chrome_trace, write_records

__all__ = ["LANE", "LANES", "Event", "chrome_trace", "event_of", "write_chrome_trace", "write_records"]
