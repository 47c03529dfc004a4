/* PendingCore of channel/pending.py, and ReaderCore of channel/shared_reader.py. */
#include "native.h"

#include <math.h>
#include <poll.h>

/* -- PendingCore ----------------------------------------------------------------------------- */

typedef struct {
  PyObject_HEAD
  PyObject *calls, *transport, *loop, *futures, *awaited, *untimed;
  END_OF_OBJECTS;
  long long calls_max, launched;
  double expires_s;
  char needs_places;
} Pending;

static int init_pending(Pending *self, PyObject *arguments, PyObject *Py_UNUSED(keywords)) {
  PyObject *loop;
  if (!PyArg_ParseTuple(arguments, "LO", &self->calls_max, &loop)) return -1;
  ASSIGN(self->loop, loop);
  self->expires_s = INFINITY;
  bool made = KEEP(self->calls, PyDict_New()) && KEEP(self->futures, PyDict_New()) &&
              KEEP(self->awaited, PyDict_New()) && KEEP(self->untimed, PyDict_New());
  return made ? 0 : -1;
}

static PyObject *launch(Pending *self, PyObject *const *arguments, Py_ssize_t count) {
  if (!takes(count, 2, 2)) return NULL;
  PyObject *call = arguments[0];
  PyObject *frame = arguments[1];
  PyObject *id = GET(call, correlation_id);
  self->launched++;
  if (PyDict_Size(self->calls) >= self->calls_max) return CALL(launch_at_limit, SELF, call, frame);
  if (PyErr_Occurred() || PyDict_SetItem(self->calls, id, call)) return NULL;
  bool sent = self->transport != Py_None && PyBytes_CheckExact(frame) && DO(send, self->transport, frame, call);
  sent = sent || DO(send, SELF, call, frame);
  return sent ? result_of(Py_True) : CALL(refuse, SELF, call, Py_False);
}

static PyObject *table_of(Pending *self, PyObject *call) {
  return GET(call, loop) == Py_None ? self->futures : self->awaited;
}

static PyObject *forget(Pending *self, PyObject *call) {
  drop(pop(table_of(self, call), GET(call, correlation_id)));
  drop(pop(self->untimed, GET(call, correlation_id)));
  return result_of(Py_None);
}

static PyObject *start(Pending *self, PyObject *const *arguments, Py_ssize_t count) {
  if (!takes(count, 2, 2)) return NULL;
  PyObject *call = arguments[0];
  PyObject *id = GET(call, correlation_id);
  PyObject *table = table_of(self, call);
  if (PyErr_Occurred() || PyDict_SetItem(table, id, call) || PyDict_SetItem(self->untimed, id, call)) return NULL;
  if (!drop(launch(self, arguments, count))) {
    drop(forget(self, call));
    return result_of(Py_False);
  }
  if (number(GET(call, deadline_s)) < self->expires_s) DO(post_timer, SELF);
  return result_of(Py_True);
}

static PyObject *deliver(Pending *self, PyObject *call) {
  drop(forget(self, call));
  PyObject *loop = GET(call, loop) == Py_None ? self->loop : GET(call, loop);
  if (DO(on_loop, loop)) drop(call_function(GET(call, on_done), call, NULL));
  else DO(post_done, SELF, call);
  return result_of(Py_None);
}

static PyObject *answer(Pending *self, PyObject *reply) {
  PyObject *call = pop(self->calls, GET(reply, correlation_id));
  if (call) {
    SET(call, reply, reply);
    SET(call, done, Py_True);
    if (GET(call, on_done) != Py_None) drop(deliver(self, call));
    else if (GET(call, wakeup) != Py_None) DO(complete, SELF, call);
    Py_DECREF(call);
  }
  if (self->needs_places) DO(offer_places, SELF);
  return result_of(Py_None);
}

static PyMemberDef Pending_members[] = {
    FIXED(Pending, calls),
    FIXED(Pending, loop),
    FIXED(Pending, futures),
    FIXED(Pending, awaited),
    FIXED(Pending, untimed),
    VALUE(Pending, T_DOUBLE, expires_s),
    VALUE(Pending, T_BOOL, needs_places),
    OBJECT(Pending, transport),
    VALUE(Pending, T_LONGLONG, calls_max),
    VALUE(Pending, T_LONGLONG, launched),
    {0},
};
static PyMethodDef Pending_methods[] = {
    METHOD(launch, launch, METH_FASTCALL), METHOD(start, start, METH_FASTCALL), METHOD(answer, answer, METH_O),
    METHOD(deliver, deliver, METH_O),      METHOD(forget, forget, METH_O),      {0},
};
DEFINE_TYPE(PendingCore, Pending, init_pending);

/* -- ReaderCore ------------------------------------------------------------------------------ */

typedef struct {
  PyObject_HEAD
  PyObject *owner, *pending, *lock, *transport, *frames, *reader, *running, *reading, *finished;
  END_OF_OBJECTS;
  double last_read_s, fresh_s, turn_s;
  int fd;
  char wanted;
} Reader;

static int init_reader(Reader *self, PyObject *arguments, PyObject *Py_UNUSED(keywords)) {
  PyObject *pending, *lock;
  self->fd = -1;
  if (!PyArg_ParseTuple(arguments, "OO!dd", &pending, &LockType, &lock, &self->fresh_s, &self->turn_s)) return -1;
  ASSIGN(self->pending, pending);
  ASSIGN(self->lock, lock);
  ASSIGN(self->running, CONSTANT("channel.pending", RUNNING));
  ASSIGN(self->reading, CONSTANT("channel.pending", READING));
  ASSIGN(self->finished, CONSTANT("channel.pending", FINISHED));
  return PyErr_Occurred() ? -1 : 0;
}

static void take(Reader *self, PyObject *data) {
  Py_ssize_t size = PyErr_Occurred() ? -1 : PyObject_Size(data);
  if (size < 0) return;
  self->last_read_s = monotonic_s();
  PyObject *replies = PyList_New(0);
  PyObject *end = self->frames == Py_None ? Py_NewRef(zero) : CALL(cut, self->frames, data, zero, replies);
  Py_ssize_t cut_bytes = end ? integer(end) : 0;
  for (Py_ssize_t index = 0; replies && index < PyList_GET_SIZE(replies); index++)
    DO(answer, self->pending, PyList_GET_ITEM(replies, index));
  if ((cut_bytes < size || GET(self->pending, transport) == Py_None) && !PyErr_Occurred()) {
    PyObject *rest = cut_bytes ? PySequence_GetSlice(data, cut_bytes, size) : Py_NewRef(data);
    DO(receive, self->owner, rest);
    Py_XDECREF(rest);
  }
  Py_XDECREF(replies);
  Py_XDECREF(end);
}

static void read_once(Reader *self) {
  PyObject *data = CALL(receive, self->transport);
  if (data && PyBytes_Check(data) && !PyBytes_GET_SIZE(data)) DO(on_eof, self->owner);
  else if (data && data != Py_None) take(self, data);
  Py_XDECREF(data);
}

/* Signal handlers run before and after the wait, where an exception of theirs loses no reply. */
static bool is_readable(Reader *self, double wait_s) {
  struct pollfd watched = {.fd = self->fd, .events = POLLIN};
  int ready, error;
  if (PyErr_Occurred() || (wait_s && PyErr_CheckSignals())) return false;
  int wait_ms = real_wait_ms(self->fd, (int)ceil(wait_s * 1000));
  Py_BEGIN_ALLOW_THREADS
  ready = poll(&watched, 1, wait_ms);
  error = errno;
  Py_END_ALLOW_THREADS
  if (ready < 0 && (errno = error) != EINTR) PyErr_SetFromErrno(PyExc_OSError);
  else if (wait_s) PyErr_CheckSignals();
  return ready > 0;
}

static void release(Reader *self) {
  if (self->wanted || PyErr_Occurred()) {
    DO(hand_over, SELF);
  } else { /* no other thread runs in between, so `wanted` need not be read again */
    ASSIGN(self->reader, Py_None);
    DO(release, self->lock);
  }
}

static PyObject *read_until_done(Reader *self, PyObject *call) {
  ASSIGN(self->reader, call);
  double turn_ends_s = 0;
  while (!IS(call, done)) {
    double deadline_s = number(GET(call, deadline_s));
    double now_s = monotonic_s();
    if (PyErr_Occurred()) return NULL;
    if (!(now_s < deadline_s)) {
      DO(expire, SELF, call);
      break;
    }
    if (!turn_ends_s) turn_ends_s = now_s + self->turn_s;
    else if (now_s >= turn_ends_s) return result_of(Py_False);
    SET(call, stage, self->reading);
    bool ready = is_readable(self, fmin(deadline_s, turn_ends_s) - now_s);
    if (PyErr_Occurred()) return NULL;
    SET(call, stage, self->running);
    if (ready) read_once(self);
  }
  release(self);
  if (!PyErr_Occurred()) SET(call, stage, self->finished);
  return result_of(Py_True);
}

static PyObject *run(Reader *self, PyObject *const *arguments, Py_ssize_t count) {
  if (!takes(count, 2, 2)) return NULL;
  PyObject *call = arguments[0];
  PyObject *frame = arguments[1];
  if (DO(acquire, self->lock, Py_False)) {
    ASSIGN(self->reader, call);
    bool was_idle = monotonic_s() - self->last_read_s > self->fresh_s;
    if (was_idle && is_readable(self, 0)) read_once(self);
    if (!DO(launch, self->pending, call, frame)) DO(hand_over, SELF);
    else if (!drop(read_until_done(self, call))) DO(read_long, SELF, call);
  } else {
    DO(run_as_waiter, SELF, call, frame);
  }
  if (PyErr_Occurred()) FINALLY(DO(abandon, self->owner, call));
  return result_of(Py_None);
}

static bool is_watched_by(Reader *self, PyObject *loop) {
  PyObject *fd = PyLong_FromLong(self->fd);
  PyObject *readers = GET(loop, readers);
  bool is_watched = !PyErr_Occurred() && PyDict_GetItemWithError(readers, fd) == SELF;
  Py_XDECREF(fd);
  return is_watched;
}

static PyObject *start_reading(Reader *self, PyObject *const *arguments, Py_ssize_t count) {
  if (!takes(count, 2, 2)) return NULL;
  PyObject *call = arguments[0];
  bool started = DO(start, self->pending, call, arguments[1]);
  if (started && (GET(call, loop) == Py_None || !is_watched_by(self, GET(call, loop)))) DO(read_for, SELF, call);
  if (PyErr_Occurred()) FINALLY(DO(forget, self->pending, call); DO(abandon, self->owner, call));
  return BOOL_RESULT(started);
}

static PyObject *on_readable(Reader *self, PyObject *loop) {
  if (!DO(acquire, self->lock, Py_False)) return CALL(pause_watcher, SELF, loop);
  read_once(self);
  if (PyErr_Occurred()) FINALLY(DO(end_after_interrupt, SELF); release(self));
  else release(self);
  return result_of(Py_None);
}

static PyObject *take_method(Reader *self, PyObject *data) {
  take(self, data);
  return result_of(Py_None);
}

static PyObject *read_method(Reader *self, PyObject *Py_UNUSED(none)) {
  read_once(self);
  return result_of(Py_None);
}

static PyObject *release_method(Reader *self, PyObject *Py_UNUSED(none)) {
  release(self);
  return result_of(Py_None);
}

static PyMemberDef Reader_members[] = {
    FIXED(Reader, pending),    FIXED(Reader, lock),
    OBJECT(Reader, transport), OBJECT(Reader, frames),
    OBJECT(Reader, reader),    VALUE(Reader, T_DOUBLE, last_read_s),
    VALUE(Reader, T_INT, fd),  VALUE(Reader, T_BOOL, wanted),
    OBJECT(Reader, owner),     {0},
};
static PyMethodDef Reader_methods[] = {
    METHOD(run, run, METH_FASTCALL),         METHOD(read_until_done, read_until_done, METH_O),
    METHOD(take, take_method, METH_O),       METHOD(read, read_method, METH_NOARGS),
    METHOD(start, start_reading, METH_FASTCALL), METHOD(on_readable, on_readable, METH_O),
    METHOD(release, release_method, METH_NOARGS), {0},
};
DEFINE_TYPE(ReaderCore, Reader, init_reader);
