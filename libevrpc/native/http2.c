/* `Http2Engine.cut`, `Http2Sender.send_header_block` and `malformation` of protocols/http2/.
 *
 * They handle what is valid and usual, and leave the rest to their references.
 */
#include "native.h"

/* RFC 9113, 4.1 and 6 */
#define HEADER_BYTES 9
#define DATA 0x0
#define HEADERS 0x1
#define WINDOW_UPDATE 0x8
#define END_HEADERS 0x4
#define PADDED 0x8
#define HAS_PRIORITY 0x20
#define USUAL_FRAME_BYTES (16 * 1024) /* every limit on the length of frames is at least this */

static uint32_t read_uint32(const uint8_t *at) { return (uint32_t)at[0] << 24 | at[1] << 16 | at[2] << 8 | at[3]; }

/* -- receiving ------------------------------------------------------------------------------- */

/* Pass on the frame at `position`, whose header is whole; return its end, or 0 to leave it to Python. */
static Py_ssize_t take_frame(PyObject *engine, PyObject *data, Py_ssize_t position) {
  const uint8_t *header = (uint8_t *)PyBytes_AS_STRING(data) + position;
  Py_ssize_t length = read_uint32(header) >> 8, start = position + HEADER_BYTES;
  uint8_t kind = header[3], flags = header[4];
  uint32_t stream_id = read_uint32(header + 5) & 0x7FFFFFFF;
  if (length > USUAL_FRAME_BYTES || start + length > PyBytes_GET_SIZE(data)) return 0;
  bool is_block = kind == HEADERS && (flags & (END_HEADERS | PADDED | HAS_PRIORITY)) == END_HEADERS && stream_id & 1 &&
                  length <= integer(GET(engine, block_bytes_max));
  bool is_data = kind == DATA && !(flags & PADDED);
  if (!is_block && !is_data && !(kind == WINDOW_UPDATE && length == 4)) return 0;
  PyObject *id = PyLong_FromUnsignedLong(stream_id), *bits = PyLong_FromLong(flags), *first, *second = NULL;
  if (is_block) {
    first = PyBytes_FromStringAndSize(PyBytes_AS_STRING(data) + start, length);
    DO(take_block, engine, bits, id, first);
  } else if (is_data) {
    first = PyLong_FromSsize_t(length);
    second = PyLong_FromSsize_t(start);
    DO(take_data, engine, bits, id, first, data, second);
  } else {
    first = PyLong_FromUnsignedLong(read_uint32(header + HEADER_BYTES));
    DO(take_window_update, engine, id, first);
  }
  Py_XDECREF(id);
  Py_XDECREF(bits);
  Py_XDECREF(first);
  Py_XDECREF(second);
  return start + length;
}

PyObject *cut_http2(PyObject *reference, PyObject *const *arguments, size_t count, PyObject *keywords) {
  if (count != 3 || keywords || !PyBytes_CheckExact(arguments[1]))
    return PyObject_Vectorcall(reference, arguments, count, keywords);
  PyObject *engine = arguments[0];
  PyObject *data = arguments[1];
  Py_ssize_t position = integer(arguments[2]), size = PyBytes_GET_SIZE(data), end;
  /* No frame that is taken here begins a block that others continue. */
  bool may_take = position >= 0 && GET(engine, block_id) == zero;
  while (may_take && !PyErr_Occurred() && size - position >= HEADER_BYTES && (end = take_frame(engine, data, position)))
    position = end;
  if (position == size || PyErr_Occurred()) return result_of(Py_None);
  PyObject *rest = PyLong_FromSsize_t(position);
  PyObject *result = rest ? PyObject_Vectorcall(reference, (PyObject *[]){engine, data, rest}, 3, NULL) : NULL;
  Py_XDECREF(rest);
  return result;
}

/* -- sending --------------------------------------------------------------------------------- */

static void write_uint32(uint8_t *at, uint32_t value) {
  for (int index = 0; index < 4; index++) at[index] = value >> (24 - 8 * index);
}

PyObject *send_header_block(PyObject *reference, PyObject *const *arguments, size_t count, PyObject *keywords) {
  bool fits = (count == 3 || count == 4) && !keywords && PyBytes_CheckExact(arguments[2]) &&
              PyBytes_GET_SIZE(arguments[2]) <= USUAL_FRAME_BYTES;
  PyObject *engine = fits ? arguments[0] : NULL;
  if (!fits || PyObject_IsTrue(GET(engine, block_start)))
    return PyErr_Occurred() ? NULL : PyObject_Vectorcall(reference, arguments, count, keywords);
  PyObject *stream = arguments[1];
  PyObject *block = arguments[2];
  PyObject *id = ATTRIBUTE(stream, id);
  PyObject *frame = id ? PyBytes_FromStringAndSize(NULL, HEADER_BYTES + PyBytes_GET_SIZE(block)) : NULL;
  if (frame) {
    uint8_t *at = (uint8_t *)PyBytes_AS_STRING(frame);
    write_uint32(at, PyBytes_GET_SIZE(block) << 8 | HEADERS);
    at[4] = (count == 4 ? integer(arguments[3]) : 0) | END_HEADERS;
    write_uint32(at + 5, integer(id));
    memcpy(at + HEADER_BYTES, PyBytes_AS_STRING(block), PyBytes_GET_SIZE(block));
    INCREMENT(engine, frames_sent);
    if (!PyErr_Occurred()) PyList_Append(GET(engine, output_parts), frame);
  }
  Py_XDECREF(id);
  Py_XDECREF(frame);
  return result_of(Py_None);
}

/* -- malformation ---------------------------------------------------------------------------- */

static bool is_one_line(PyObject *value) {
  if (!PyUnicode_CheckExact(value) || PyUnicode_KIND(value) != PyUnicode_1BYTE_KIND) return false;
  const Py_UCS1 *text = PyUnicode_1BYTE_DATA(value);
  for (Py_ssize_t index = 0; index < PyUnicode_GET_LENGTH(value); index++)
    if (text[index] == '\n' || text[index] == '\r' || !text[index]) return false;
  return true;
}

/* Return the names of the fields; NULL without an exception if a value is not one line. */
static PyObject *names_of(PyObject *fields) {
  PyObject *names = PyTuple_New(PyList_GET_SIZE(fields));
  for (Py_ssize_t index = 0; names && index < PyTuple_GET_SIZE(names); index++) {
    PyObject *field = PyList_GetItem(fields, index);
    PyObject *value = field ? PyTuple_GetItem(field, 1) : NULL;
    if (value && is_one_line(value)) PyTuple_SET_ITEM(names, index, Py_NewRef(PyTuple_GET_ITEM(field, 0)));
    else Py_CLEAR(names);
  }
  return names;
}

/* `restricted` is a list with the place and the pattern of each value that has one. */
static bool fits_patterns(PyObject *fields, PyObject *restricted) {
  bool fits = checked(restricted, &PyList_Type);
  for (Py_ssize_t index = 0; fits && index < PyList_GET_SIZE(restricted); index++) {
    PyObject *pattern = PyTuple_GetItem(PyList_GET_ITEM(restricted, index), 1);
    PyObject *place = pattern ? PyTuple_GET_ITEM(PyList_GET_ITEM(restricted, index), 0) : NULL;
    PyObject *field = place ? PyList_GetItem(fields, integer(place)) : NULL;
    PyObject *match = field ? CALL(fullmatch, pattern, PyTuple_GET_ITEM(field, 1)) : NULL;
    fits = match && match != Py_None;
    Py_XDECREF(match);
  }
  return fits;
}

PyObject *find_malformation(PyObject *reference, PyObject *const *arguments, size_t count, PyObject *keywords) {
  bool is_usual = count == 3 && !keywords && PyList_CheckExact(arguments[1]) &&
                  integer(arguments[2]) <= integer(CONSTANT("protocols.http2.fields", CACHED_BYTES_MAX));
  PyObject *names = is_usual && !PyErr_Occurred() ? names_of(arguments[1]) : NULL;
  PyObject *check = CONSTANT("protocols.http2.fields", check_cached);
  PyObject *found = names ? call_function(check, arguments[0], names) : NULL;
  PyObject *restricted = found ? PyTuple_GetItem(found, 1) : NULL;
  bool fits = restricted && fits_patterns(arguments[1], restricted);
  PyObject *fault = fits ? Py_NewRef(PyTuple_GET_ITEM(found, 0)) : NULL;
  Py_XDECREF(names);
  Py_XDECREF(found);
  return fault || PyErr_Occurred() ? fault : PyObject_Vectorcall(reference, arguments, count, keywords);
}
