"""The on-disk event log: a directory of JSON Lines segments with a CRC per line (see `core.protocol.log_format`).

A segment is named `<index of its first record, 20 digits>.log`. It holds a header (the log's owner and a snapshot),
consecutive records, and a closing line with the state hash at each clean shutdown. Records continue after a closing
line when the node restarts. Only the highest-numbered segment is appended to.

A crash can tear the tail of the newest segment, leaving a prefix of the intended bytes and zeros for unwritten blocks.
Unreadable data is a torn tail if all of the following hold, and corruption otherwise:

* it is the last line of the newest segment, followed by nothing but zeros,
* it starts like a valid line,
* it contains no CRC followed by further data,
* it lacks a newline or contains at least eight consecutive zeros.

A last line that lacks only its newline is retained and reported as a zero-length torn tail. A terminated last line with
a bad CRC and no zeros may have been acknowledged, so it is corruption, like any flipped byte before it. Readers report
a torn tail and the writer truncates it. Corruption raises `BadDataError` with the record, line and byte offset; later
records are never dropped silently.

`reader` is read-only, `disk` is the writer and `memory` is its in-memory equivalent.
"""
