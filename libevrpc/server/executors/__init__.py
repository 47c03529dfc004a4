"""The threads on which a server runs its handlers.

An executor only chooses a thread. Blocking handlers run on workers, async handlers on an asyncio
loop (coroutines.py), and batched ones in groups (batches.py). A queued call may move to an idle
process (moves.py), and is returned to its client at a stop if it would start too late
(forecast.py).

A selector loop does not always run on its own thread. For quick handlers, that thread hands the
loop over to a worker, which saves two thread switches (docs/explanation/threads.md). With
`asyncio_reads`, the asyncio loop gets it likewise, and owns it only while it reads
(asyncio_handover.py).
"""
