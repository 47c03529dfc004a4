/* `Reader`: the shared reader of a client's connection, by the rules in connection.py. */
#include "plane.h"

#include <math.h>
#include <poll.h>
#include <sys/socket.h>

#define FRESH_S 0.001 /* this and the next as in connection.py */
#define WAKE_S 0.5
#define READ_BYTES 8192 /* on the caller's stack, which may be small */

typedef struct {
  PyObject_HEAD
  PyTypeObject *reply_class;
  PyObject *running, *reading, *finished; /* of CallStage */
  int fd;
  Py_ssize_t body_bytes_max, calls_max;
} Reader;

static PyObject *new_reply(Reader *self, Frame *frame, PyObject *id) {
  PyObject *reply = self->reply_class->tp_alloc(self->reply_class, 0);
  set(reply, N(correlation_id), id);
  set_new(reply, N(error_code), PyLong_FromLong(0));
  set_new(reply, N(error_text), PyUnicode_New(0, 0));
  set_new(reply, N(payload), bytes_of(frame->payload));
  set_new(reply, N(attachment), bytes_of((Span){0}));
  set_new(reply, N(compress_type), PyLong_FromLong(0));
  set_new(reply, N(content_type), PyLong_FromLong(frame->content_type));
  set(reply, N(user_fields), Py_None);
  return reply;
}

static PyObject *pop(PyObject *connection, PyObject *name, PyObject *id) {
  PyObject *table = get(connection, name);
  PyObject *call = table ? Py_XNewRef(PyDict_GetItemWithError(table, id)) : NULL;
  if (call) PyDict_DelItem(table, id);
  Py_XDECREF(table);
  return call;
}

/* Complete the calls of the usual replies at the start of `data`, and consume those. `own` is the
 * call of this thread; NULL on the loop. */
static void deliver(Reader *self, PyObject *connection, Span *data, PyObject *own) {
  Frame frame;
  while (!PyErr_Occurred() && cut_reply(*data, self->body_bytes_max, &frame)) {
    data->at = frame.payload.end;
    PyObject *id = PyLong_FromLongLong(frame.id), *call = pop(connection, N(_pending), id);
    if (call) {
      set_new(call, N(reply), new_reply(self, &frame, id));
      if (call == own) {
        set(call, N(done), Py_True);
      } else if (!own && is_true(call, N(on_done))) {
        set(call, N(done), Py_True);
        Py_XDECREF(pop(connection, N(_futures), id));
        CALL(on_done, call, call);
      } else {
        CALL(_complete, connection, call);
      }
    }
    Py_XDECREF(id);
    Py_XDECREF(call);
  }
}

static bool is_between_frames(PyObject *connection) {
  PyObject *decoder = get(connection, N(_decoder));
  bool between = decoder && !is_true(decoder, N(mid_message));
  Py_XDECREF(decoder);
  return between;
}

/* Wait for data once, and deliver them; return false to leave the further reading to Python. */
static bool read_once(Reader *self, PyObject *connection, PyObject *transport, PyObject *call) {
  uint8_t buffer[READ_BYTES];
  int ready;
  double wait_s = fmin(WAKE_S, number_of(call, N(deadline_s)) - monotonic_s());
  if (wait_s <= 0 || !is_between_frames(connection)) return false;
  set(call, N(stage), self->reading);
  Py_BEGIN_ALLOW_THREADS
  ready = poll(&(struct pollfd){self->fd, POLLIN, 0}, 1, ceil(wait_s * 1000));
  Py_END_ALLOW_THREADS
  if (PyErr_CheckSignals()) return false; /* Ctrl-C before the read leaves the connection usable */
  set(call, N(stage), self->running);
  ssize_t size = ready > 0 ? recv(self->fd, buffer, sizeof buffer, 0) : 0;
  if (size <= 0) return false;
  Span data = {buffer, buffer + size};
  PyObject *now_s = PyFloat_FromDouble(monotonic_s());
  set(connection, N(_last_read_s), now_s);
  deliver(self, connection, &data, call);
  if (size_of(data) || is_true(connection, N(going_away))) {
    PyObject *rest = bytes_of(data);
    CALL(_take, connection, transport, rest, now_s, Py_False);
    Py_XDECREF(rest);
  }
  Py_XDECREF(now_s);
  return true;
}

/* Become the reader, register the call and send it; return false, with nothing done, if any of
 * that is not possible at once. */
static bool launch(Reader *self, PyObject *connection, PyObject *transport, PyObject *role,
                   PyObject *call, PyObject *frame) {
  if (!PyBytes_CheckExact(frame) || is_true(connection, N(down)) ||
      is_true(connection, N(going_away)) || length_of(connection, N(_pending)) >= self->calls_max ||
      !CALL(acquire, role, Py_False))
    return false;
  bool fresh = monotonic_s() - number_of(connection, N(_last_read_s)) <= FRESH_S ||
               !poll(&(struct pollfd){self->fd, POLLIN, 0}, 1, 0);
  PyObject *send_lock = fresh ? lock_idle(transport) : NULL;
  if (!send_lock) {
    CALL(release, role); /* no other thread has run meanwhile */
    return false;
  }
  set(connection, N(_reader), call);
  set_new(call, N(offset), get(transport, N(bytes_out)));
  PyObject *pending = get(connection, N(_pending)), *id = get(call, N(correlation_id));
  if (id) PyDict_SetItem(pending, id, call);
  Py_XDECREF(pending);
  Py_XDECREF(id);
  const uint8_t *data = (const uint8_t *)PyBytes_AS_STRING(frame);
  send_and_unlock(transport, send_lock, self->fd, (Span){data, data + PyBytes_GET_SIZE(frame)});
  return true;
}

static void read_until_done(Reader *self, PyObject *connection, PyObject *transport, PyObject *role,
                            PyObject *call) {
  while (!is_true(call, N(done)))
    if (!read_once(self, connection, transport, call)) {
      CALL(_read_until_done, connection, call);
      return;
    }
  if (is_true(connection, N(_waiters)) || is_true(connection, N(_futures)) || is_true(connection, N(down))) {
    CALL(_hand_over, connection);
  } else {
    set(connection, N(_reader), Py_None);
    CALL(release, role);
  }
  set(call, N(stage), self->finished);
}

static PyObject *reader_run(Reader *self, PyObject *const *arguments, Py_ssize_t count) {
  if (count != 3) return PyErr_Format(PyExc_TypeError, "run takes connection, call and frame");
  PyObject *connection = arguments[0], *call = arguments[1];
  PyObject *transport = get(connection, N(_transport)), *role = get(connection, N(_reader_lock));
  bool launched = launch(self, connection, transport, role, call, arguments[2]);
  if (launched) read_until_done(self, connection, transport, role, call);
  Py_XDECREF(transport);
  Py_XDECREF(role);
  return PyErr_Occurred() ? NULL : PyBool_FromLong(launched);
}

static PyObject *reader_deliver(Reader *self, PyObject *arguments) {
  PyObject *connection, *bytes;
  if (!PyArg_ParseTuple(arguments, "OS", &connection, &bytes)) return NULL;
  const uint8_t *start = (const uint8_t *)PyBytes_AS_STRING(bytes);
  Span data = {start, start + PyBytes_GET_SIZE(bytes)};
  deliver(self, connection, &data, NULL);
  return PyErr_Occurred() ? NULL : data.at == start ? Py_NewRef(bytes) : bytes_of(data);
}

static PyObject *reader_new(PyTypeObject *type, PyObject *arguments, PyObject *Py_UNUSED(named)) {
  Reader *self = (Reader *)type->tp_alloc(type, 0);
  PyObject *reply_class, *running, *reading, *finished;
  if (!self || !PyArg_ParseTuple(arguments, "innO!OOO", &self->fd, &self->body_bytes_max, &self->calls_max,
                                 &PyType_Type, &reply_class, &running, &reading, &finished)) {
    Py_XDECREF(self);
    return NULL;
  }
  self->reply_class = (PyTypeObject *)Py_NewRef(reply_class);
  self->running = Py_NewRef(running);
  self->reading = Py_NewRef(reading);
  self->finished = Py_NewRef(finished);
  return (PyObject *)self;
}

static void reader_dealloc(Reader *self) {
  Py_XDECREF(self->reply_class);
  Py_XDECREF(self->running);
  Py_XDECREF(self->reading);
  Py_XDECREF(self->finished);
  Py_TYPE(self)->tp_free(self);
}

/* _plane.pyi describes them. */
static PyMethodDef reader_methods[] = {
    {"run", (PyCFunction)(void (*)(void))reader_run, METH_FASTCALL, NULL},
    {"deliver", (PyCFunction)reader_deliver, METH_VARARGS, NULL},
    {0},
};

PyTypeObject ReaderType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "libevrpc.protocols.prpc._plane.Reader",
    .tp_basicsize = sizeof(Reader),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_new = reader_new,
    .tp_dealloc = (destructor)reader_dealloc,
    .tp_methods = reader_methods,
};
