/* The module, and what server and client share: attributes, frames, sending. */
#include "plane.h"

#include <sys/socket.h>
#include <time.h>

#define DEFINE(name) PyObject *N(name);
NAMES(DEFINE)

/* -- attributes ------------------------------------------------------------------------------ */

PyObject *get(PyObject *object, PyObject *name) {
  return PyErr_Occurred() ? NULL : PyObject_GetAttr(object, name);
}

bool is_true(PyObject *object, PyObject *name) {
  PyObject *value = get(object, name);
  bool result = value && PyObject_IsTrue(value) > 0;
  Py_XDECREF(value);
  return result;
}

double number_of(PyObject *object, PyObject *name) {
  PyObject *value = get(object, name);
  double result = !value ? 0 : PyLong_Check(value) ? PyLong_AsDouble(value) : PyFloat_AsDouble(value);
  Py_XDECREF(value);
  return result;
}

Py_ssize_t length_of(PyObject *object, PyObject *name) {
  PyObject *value = get(object, name);
  Py_ssize_t result = value ? PyObject_Length(value) : 0;
  Py_XDECREF(value);
  return result;
}

void set(PyObject *object, PyObject *name, PyObject *value) {
  if (!PyErr_Occurred()) PyObject_SetAttr(object, name, value);
}

void set_new(PyObject *object, PyObject *name, PyObject *value) {
  set(object, name, value);
  Py_XDECREF(value);
}

void add_to(PyObject *object, PyObject *name, long long amount) {
  PyObject *value = get(object, name);
  if (value) set_new(object, name, PyLong_FromLongLong(PyLong_AsLongLong(value) + amount));
  Py_XDECREF(value);
}

/* Return whether the method has returned True. */
bool call_method(PyObject *name, PyObject *const *self_and_arguments, size_t count) {
  if (PyErr_Occurred()) return false;
  PyObject *result = PyObject_VectorcallMethod(name, self_and_arguments, count, NULL);
  bool yes = result == Py_True;
  Py_XDECREF(result);
  return yes;
}

double monotonic_s(void) {
  struct timespec now;
  clock_gettime(CLOCK_MONOTONIC, &now); /* the clock of time.monotonic */
  return now.tv_sec + now.tv_nsec * 1e-9;
}

PyObject *bytes_of(Span span) {
  return PyBytes_FromStringAndSize((const char *)span.at, size_of(span));
}

/* -- frames: the fields of rpc_meta.proto in their order. Each step consumes only a match. ----- */

#define META_BYTES_MAX 1024 /* the lowest header_bytes_max */

/* Up to nine bytes, since a longer varint is negative. */
static bool take_number(Span *span, uint8_t tag, uint64_t *value) {
  if (!size_of(*span) || *span->at != tag) return false;
  uint64_t sum = 0;
  for (int index = 1; index <= 9 && index < size_of(*span); index++) {
    sum |= (uint64_t)(span->at[index] & 0x7f) << 7 * (index - 1);
    if (span->at[index] < 0x80) {
      if (index > 1 && !span->at[index]) return false; /* padded: runtimes differ about lengths */
      span->at += index + 1;
      *value = sum;
      return true;
    }
  }
  return false;
}

static bool take_part(Span *span, uint8_t tag, Span *part) {
  Span rest = *span;
  uint64_t length;
  if (!take_number(&rest, tag, &length) || length > (uint64_t)size_of(rest)) return false;
  *part = (Span){rest.at, rest.at + length};
  span->at = part->end;
  return true;
}

/* brpc also writes fields that are zero or empty. */
static void skip_zero(Span *span, uint8_t tag) {
  if (size_of(*span) >= 2 && span->at[0] == tag && !span->at[1]) span->at += 2;
}

static int64_t big_endian(const uint8_t *at) {
  return (int64_t)at[0] << 24 | at[1] << 16 | at[2] << 8 | at[3];
}

/* Read all but the first field of the meta, which has the `tag` and is left in `first`. */
static bool cut(Span data, Py_ssize_t body_bytes_max, uint8_t tag, Span *first, Frame *frame) {
  if (size_of(data) < HEADER_BYTES || memcmp(data.at, "PRPC", 4)) return false;
  int64_t body_bytes = big_endian(data.at + 4), meta_bytes = big_endian(data.at + 8);
  data.at += HEADER_BYTES;
  if (body_bytes > size_of(data) || body_bytes > body_bytes_max) return false;
  if (meta_bytes > body_bytes || meta_bytes > META_BYTES_MAX) return false;
  Span meta = {data.at, data.at + meta_bytes};
  *frame = (Frame){.meta = meta, .payload = {meta.end, data.at + body_bytes}};
  if (!take_part(&meta, tag, first)) return false;
  skip_zero(&meta, 0x18); /* compress_type */
  frame->id_bytes.at = meta.at;
  if (!take_number(&meta, 0x20, &frame->id)) return false;
  frame->id_bytes.end = meta.at;
  skip_zero(&meta, 0x50);
  frame->type_bytes.at = meta.at;
  take_number(&meta, 0x50, &frame->content_type);
  frame->type_bytes.end = meta.at;
  skip_zero(&meta, 0x58); /* checksum_type */
  skip_zero(&meta, 0x62); /* checksum_value */
  return !size_of(meta) && frame->content_type <= INT32_MAX;
}

bool cut_request(Span data, Py_ssize_t body_bytes_max, Frame *frame) {
  Span request, name;
  uint64_t log_id;
  if (!cut(data, body_bytes_max, 0x0a, &request, frame)) return false;
  frame->names.at = request.at;
  if (!take_part(&request, 0x0a, &name) || !take_part(&request, 0x12, &name)) return false;
  frame->names.end = request.at;
  take_number(&request, 0x18, &log_id);
  take_number(&request, 0x40, &frame->timeout_ms);
  return !size_of(request) && frame->timeout_ms <= INT32_MAX;
}

bool cut_reply(Span data, Py_ssize_t body_bytes_max, Frame *frame) {
  Span response;
  if (!cut(data, body_bytes_max, 0x12, &response, frame)) return false;
  skip_zero(&response, 0x08); /* error_code */
  return !size_of(response);
}

/* -- sending --------------------------------------------------------------------------------- */

static void unlock(PyObject *lock) {
  PyObject *type, *value, *trace;
  PyErr_Fetch(&type, &value, &trace);
  CALL(release, lock);
  if (type) PyErr_Restore(type, value, trace);
  Py_DECREF(lock);
}

PyObject *lock_idle(PyObject *transport) {
  if (is_true(transport, N(_closed)) || is_true(transport, N(unsent_bytes)) ||
      is_true(transport, N(_corked)))
    return NULL;
  PyObject *lock = get(transport, N(_send_lock));
  if (CALL(acquire, lock, Py_False)) return lock;
  Py_XDECREF(lock);
  return NULL;
}

/* The GIL is kept: the socket does not block, and giving it up costs more than a short send. What
 * fails is queued, so that the transport meets the error itself. */
void send_and_unlock(PyObject *transport, PyObject *lock, int fd, Span data) {
  ssize_t sent = PyErr_Occurred() ? 0 : send(fd, data.at, size_of(data), MSG_NOSIGNAL);
  if (sent > 0) {
    data.at += sent;
    add_to(transport, N(bytes_out), sent);
  }
  if (size_of(data)) {
    PyObject *rest = bytes_of(data);
    CALL(_queue, transport, rest);
    Py_XDECREF(rest);
  }
  unlock(lock);
}

/* -- the module ------------------------------------------------------------------------------ */

static PyObject *decode(PyObject *Py_UNUSED(module), PyObject *arguments) {
  const uint8_t *data;
  Py_ssize_t size;
  int request;
  Frame frame;
  if (!PyArg_ParseTuple(arguments, "y#p", &data, &size, &request)) return NULL;
  if (!(request ? cut_request : cut_reply)((Span){data, data + size}, size, &frame)) Py_RETURN_NONE;
  return Py_BuildValue("NKKKN", bytes_of(frame.names), frame.id, frame.timeout_ms, frame.content_type,
                       bytes_of(frame.payload));
}

static PyMethodDef functions[] = {{"decode", decode, METH_VARARGS, NULL}, {0}};
static PyModuleDef definition = {PyModuleDef_HEAD_INIT, .m_name = "_plane", .m_size = -1, .m_methods = functions};

PyMODINIT_FUNC PyInit__plane(void) {
#define INTERN(name) \
  if (!(N(name) = PyUnicode_InternFromString(#name))) return NULL;
  NAMES(INTERN)
  PyObject *module = PyModule_Create(&definition);
  if (module && (PyModule_AddType(module, &PollerType) || PyModule_AddType(module, &ReaderType)))
    Py_CLEAR(module);
  return module;
}
