/* `Poller`: turns of a server's loop. libevrpc/server/plane_loop.py is its other half. */
#include "plane.h"

#include <math.h>
#include <pthread.h>
#include <stdatomic.h>
#include <sys/epoll.h>
#include <sys/socket.h>

#define EVENTS_MAX 256
#define SHORT_REPLY_BYTES (16 * 1024) /* this and the next as in session.py */
#define JOINED_FRAMES_MAX 16
#define REPLY_HEAD_BYTES_MAX 64 /* header, and a meta with two numbers */
#define PACED_BYTES 4096        /* this and the next as in transport.py */
#define SHARE_S 0.01
#define TICK_NS 1000000 /* a handler that is seen at two ticks in a row loses the polling role */

/* Items of the tuples in `connections` and in `MethodTable.routes`. */
enum { SESSION, TRANSPORT, DECODER, TIMERS, CONNECTION_ITEMS };
enum { ENTRY, HANDLER, TIMES, QUICK, INLINE, PARSE, RESULT_CLASS, ROUTE_ITEMS };
#define ITEM PyTuple_GET_ITEM

typedef struct {
  PyObject_HEAD
  PyObject *loop, *thread, *workers, *connections;
  PyObject *context, *scope_variable, *scope_class; /* see `enter_context` */
  int epoll_fd;
  Py_ssize_t body_bytes_max, reply_bytes_max, calls_max;
  double call_s_max, inline_warn_s, fast_s;

  /* The read that is being served; of the thread with the polling role. References are borrowed. */
  PyObject *connection, *route, *scope;
  int fd, joined;
  bool python_ran; /* the loop may have new timers, or calls for the workers */
  double now_s;
  Frame frame;
  Span unread;
  uint8_t *in, *out;
  Py_ssize_t out_bytes;

  /* Takeover. The standby thread reads the atomic fields without the GIL. */
  unsigned long lent_thread; /* that runs a worker's handler, also after it has lost the role */
  double lent_since_s, lent_s; /* when that handler began; the time of all earlier ones */
  bool has_standby;
  bool abandoned; /* in a forked child: the role has stayed with the parent */
  atomic_ulong started, running; /* number of the last such handler; 0 in `running`: none */
  atomic_bool parked, urgent, closed;
  pthread_mutex_t mutex;
  pthread_cond_t changed;
} Poller;

static void wake_standby(Poller *self) {
  pthread_mutex_lock(&self->mutex);
  pthread_cond_signal(&self->changed);
  pthread_mutex_unlock(&self->mutex);
}

/* -- replies --------------------------------------------------------------------------------- */

static void flush(Poller *self) {
  Span data = {self->out, self->out + self->out_bytes};
  if (!self->out_bytes) return;
  self->out_bytes = self->joined = 0;
  PyObject *transport = ITEM(self->connection, TRANSPORT), *lock = lock_idle(transport);
  if (lock) {
    send_and_unlock(transport, lock, self->fd, data);
  } else {
    PyObject *copy = bytes_of(data);
    CALL(_send, ITEM(self->connection, SESSION), copy);
    Py_XDECREF(copy);
  }
}

static void put(Poller *self, const void *data, Py_ssize_t size) {
  memcpy(self->out + self->out_bytes, data, size);
  self->out_bytes += size;
}

static void join_reply(Poller *self, PyObject *payload) {
  Span id = self->frame.id_bytes, type = self->frame.type_bytes;
  uint32_t meta_bytes = 2 + size_of(id) + size_of(type);
  uint32_t sizes[] = {htobe32(meta_bytes + PyBytes_GET_SIZE(payload)), htobe32(meta_bytes)};
  put(self, "PRPC", 4);
  put(self, sizes, sizeof sizes);
  put(self, "\x12\x00", 2); /* an empty `response`: success */
  put(self, id.at, size_of(id));
  put(self, type.at, size_of(type));
  put(self, PyBytes_AS_STRING(payload), PyBytes_GET_SIZE(payload));
  if (++self->joined >= JOINED_FRAMES_MAX || self->out_bytes > SHORT_REPLY_BYTES) flush(self);
}

/* -- one call -------------------------------------------------------------------------------- */

/* Call `entry.decode` or `entry.encode`. They also word the error of a shorter way that failed. */
static PyObject *convert(PyObject *route, PyObject *name, PyObject *value, long content_type) {
  PyErr_Clear();
  PyObject *type = PyLong_FromLong(content_type), *words[] = {ITEM(route, ENTRY), value, type};
  PyObject *result = type ? PyObject_VectorcallMethod(name, words, 3, NULL) : NULL;
  Py_XDECREF(type);
  return result;
}

/* Return the encoded result or the exception; never NULL. It must not use the poller, whose role
 * another thread may take meanwhile. */
static PyObject *invoke(PyObject *route, PyObject *payload, long type, bool sampled, bool *returned) {
  bool protobuf = !type && ITEM(route, PARSE) != Py_None;
  PyObject *result = NULL, *outcome = NULL;
  PyObject *request = protobuf ? PyObject_CallOneArg(ITEM(route, PARSE), payload) : NULL;
  if (!request) request = convert(route, N(decode), payload, type);
  if (request)
    result = sampled ? PyObject_CallMethodOneArg(ITEM(route, TIMES), N(run), request)
                     : PyObject_CallOneArg(ITEM(route, HANDLER), request);
  if ((*returned = result != NULL)) {
    if (protobuf && (PyObject *)Py_TYPE(result) == ITEM(route, RESULT_CLASS))
      outcome = PyObject_CallMethodNoArgs(result, N(SerializeToString));
    if (!outcome) outcome = convert(route, N(encode), result, type);
  }
  if (!outcome) {
    PyObject *kind, *trace;
    PyErr_Fetch(&kind, &outcome, &trace);
    PyErr_NormalizeException(&kind, &outcome, &trace);
    if (trace) PyException_SetTraceback(outcome, trace);
    Py_XDECREF(kind);
    Py_XDECREF(trace);
  }
  Py_XDECREF(request);
  Py_XDECREF(result);
  return outcome;
}

/* A worker's handler runs here only if it is fast, a worker is free for it, no earlier call waits,
 * and a thread stands by. */
static bool may_lend(Poller *self, PyObject *entry) {
  PyObject *workers = self->workers;
  if (!self->has_standby || !is_true(entry, N(fast))) return false;
  if (is_true(self->thread, N(batch)) || is_true(workers, N(_jobs))) return false;
  /* One more may be starting, and not be listed yet. */
  Py_ssize_t awake = length_of(workers, N(_threads)) - length_of(workers, N(_idle));
  return awake + number_of(workers, N(lent)) + 1 < number_of(workers, N(_size));
}

static unsigned long begin_lending(Poller *self, double began_s) {
  self->lent_since_s = began_s;
  self->lent_thread = PyThread_get_thread_ident();
  unsigned long number = self->running = ++self->started;
  if (self->parked) wake_standby(self);
  return number;
}

static double note_duration(Poller *self, PyObject *entry, bool lent, double began_s) {
  double took_s = monotonic_s() - began_s;
  if (lent) self->lent_s += took_s;
  bool matters = lent ? took_s > self->fast_s || number_of(entry, N(mean_s)) > self->fast_s / 2
                      : took_s > self->inline_warn_s;
  PyObject *seconds = matters ? PyFloat_FromDouble(lent ? took_s : began_s) : NULL;
  if (seconds) lent ? CALL(measured, entry, seconds) : CALL(_warn_slow, self->loop, entry, seconds);
  Py_XDECREF(seconds);
  return took_s;
}

/* Count a call that is answered here; Python counts the others. */
static void note_answered(Poller *self, PyObject *route, double began_s, double took_s) {
  if (took_s <= self->fast_s) {
    double *quick = (double *)PyByteArray_AS_STRING(ITEM(route, QUICK)); /* `Histogram.plane` */
    quick[0] += 1;
    quick[1] += took_s;
    return;
  }
  PyObject *seconds = PyFloat_FromDouble(began_s);
  if (seconds) CALL(_note_slow, self->loop, ITEM(self->connection, SESSION), ITEM(route, ENTRY), seconds);
  Py_XDECREF(seconds);
}

/* Give a call a copy of the server's context, with its scope (observe/scope.py), and return it. */
static PyObject *enter_context(Poller *self, PyObject *scope) {
  PyObject *context = PyErr_Occurred() ? NULL : PyContext_Copy(self->context), *token = NULL;
  if (context && !PyContext_Enter(context) && !(token = PyContextVar_Set(self->scope_variable, scope)))
    PyContext_Exit(context);
  if (!token) Py_CLEAR(context);
  Py_XDECREF(token);
  return context;
}

/* Run the call of `self->frame`. If this thread loses the role, return the arguments with which
 * Python answers the call. */
static PyObject *run_call(Poller *self, PyObject *route) {
  PyObject *entry = ITEM(route, ENTRY), *payload = bytes_of(self->frame.payload);
  bool lent = ITEM(route, INLINE) != Py_True, returned;
  double began_s = monotonic_s(), limit_s = self->frame.timeout_ms / 1000.0;
  bool sampled = began_s >= number_of(ITEM(route, TIMES), N(due_s));
  if (!limit_s || limit_s > self->call_s_max) limit_s = self->call_s_max;
  PyObject *scope = PyErr_Occurred() ? NULL : PyObject_CallNoArgs(self->scope_class);
  set_new(scope, N(call), PyFloat_FromDouble(self->now_s + limit_s));
  add_to(entry, N(calls), 1);
  add_to(self->thread, N(calls), 1);
  if (lent) add_to(self->workers, N(lent), 1);
  PyObject *context = enter_context(self, scope);
  if (!context) {
    Py_XDECREF(payload);
    Py_XDECREF(scope);
    return NULL;
  }
  self->route = route;
  self->scope = scope;
  unsigned long number = lent ? begin_lending(self, began_s) : 0;
  PyObject *outcome = invoke(route, payload, self->frame.content_type, sampled, &returned);
  set(scope, N(call), Py_None);
  PyContext_Exit(context);
  Py_DECREF(context); /* before the role is checked: finalizers of the handler's values may block */
  bool overtaken = lent && atomic_exchange(&self->running, 0) != number;
  if (lent) {
    self->lent_thread = 0;
    add_to(self->workers, N(lent), -1);
  }
  Py_DECREF(payload);
  Py_DECREF(scope);
  double took_s = note_duration(self, entry, lent, began_s);
  PyObject *in_reply = returned ? Py_True : Py_False;
  if (overtaken || self->abandoned) return Py_BuildValue("NO", outcome, in_reply);
  if (PyBytes_Check(outcome) && PyBytes_GET_SIZE(outcome) <= self->reply_bytes_max) {
    note_answered(self, route, began_s, took_s);
    join_reply(self, outcome);
  } else {
    flush(self);
    PyObject *meta = bytes_of(self->frame.meta);
    CALL(_answer, self->loop, ITEM(self->connection, SESSION), entry, meta, outcome, in_reply);
    Py_XDECREF(meta);
    self->python_ran = true;
  }
  Py_DECREF(outcome);
  return NULL;
}

/* -- one read -------------------------------------------------------------------------------- */

static PyObject *tuple_at(PyObject *table, PyObject *new_key, Py_ssize_t items) {
  PyObject *found = table && new_key ? PyDict_GetItemWithError(table, new_key) : NULL;
  Py_XDECREF(new_key);
  return found && PyTuple_Check(found) && PyTuple_GET_SIZE(found) == items ? Py_NewRef(found) : NULL;
}

/* Run the calls in `self->unread` up to the first unusual frame. Returns as `run_call`. */
static PyObject *run_calls(Poller *self) {
  PyObject *methods = get(self->thread, N(methods)), *routes = get(methods, N(routes));
  PyObject *route = NULL, *overtaken = NULL;
  Span last = {0};
  while (!overtaken && !PyErr_Occurred() && cut_request(self->unread, self->body_bytes_max, &self->frame)) {
    Span names = self->frame.names;
    if (!route || size_of(names) != size_of(last) || memcmp(names.at, last.at, size_of(last)))
      Py_XSETREF(route, tuple_at(routes, bytes_of(last = names), ROUTE_ITEMS));
    if (!route || (ITEM(route, INLINE) != Py_True && !may_lend(self, ITEM(route, ENTRY)))) break;
    if (!self->joined && is_true(ITEM(self->connection, TRANSPORT), N(unsent_bytes))) break;
    self->unread.at = self->frame.payload.end;
    overtaken = run_call(self, route);
  }
  Py_XDECREF(methods);
  Py_XDECREF(routes);
  Py_XDECREF(route);
  return overtaken;
}

/* Read a connection and serve what has arrived; return false to leave both to Python. */
static bool serve(Poller *self, PyObject *connection, int fd, PyObject **overtaken) {
  PyObject *transport = ITEM(connection, TRANSPORT), *decoder = ITEM(connection, DECODER);
  if (is_true(decoder, N(mid_message)) || !is_true(decoder, N(usual)) ||
      !is_true(ITEM(connection, TIMERS), N(message_received)) || is_true(transport, N(_closed)) ||
      length_of(ITEM(connection, SESSION), N(in_flight)) >= self->calls_max)
    return false;
  long asked = number_of(transport, N(_chunk_bytes));
  ssize_t size = asked > 0 ? recv(fd, self->in, Py_MIN(asked, READ_BYTES_MAX), 0) : 0;
  if (size <= 0) return false;
  double began_s = size >= PACED_BYTES ? monotonic_s() : 0;
  set_new(ITEM(connection, TIMERS), N(last_read_s), PyFloat_FromDouble(self->now_s));
  self->connection = connection;
  self->fd = fd;
  self->unread = (Span){self->in, self->in + size};
  if ((*overtaken = run_calls(self)) || PyErr_Occurred()) return true;
  flush(self);
  if (size_of(self->unread)) {
    PyObject *rest = bytes_of(self->unread);
    CALL(_pass_on, self->loop, connection, rest, self->unread.at > self->in ? Py_True : Py_False);
    Py_XDECREF(rest);
    self->python_ran = true;
  }
  if (began_s) {
    double affordable = size * SHARE_S / (monotonic_s() - began_s);
    double next = fmin(affordable, size == asked ? 2 * asked : asked);
    set_new(transport, N(_chunk_bytes), PyLong_FromDouble(fmax(PACED_BYTES, fmin(next, READ_BYTES_MAX))));
  }
  return true;
}

/* -- turns ----------------------------------------------------------------------------------- */

/* Serve the ready connections, and add the other events to `left`. Returns as `run_call`; the next
 * poll reports the events of such a turn again, since they are level-triggered. */
static PyObject *turn(Poller *self, struct epoll_event *events, int count, PyObject *left) {
  PyObject *overtaken = NULL;
  set_new(self->loop, N(now_s), PyFloat_FromDouble(self->now_s = monotonic_s()));
  bool stopping = is_true(self->thread, N(stopping));
  for (int index = 0; index < count && !overtaken && !PyErr_Occurred(); index++) {
    int fd = events[index].data.fd;
    PyObject *connection = NULL;
    if (events[index].events == EPOLLIN && !stopping)
      connection = tuple_at(self->connections, PyLong_FromLong(fd), CONNECTION_ITEMS);
    if (!connection || !serve(self, connection, fd, &overtaken)) {
      PyObject *event = Py_BuildValue("iI", fd, events[index].events);
      if (event) PyList_Append(left, event);
      Py_XDECREF(event);
    }
    Py_XDECREF(connection);
  }
  return overtaken;
}

static PyObject *poller_poll(Poller *self, PyObject *timeout) {
  struct epoll_event events[EVENTS_MAX];
  double now_s = monotonic_s(), until_s = now_s + PyFloat_AsDouble(timeout);
  PyObject *left = PyList_New(0), *overtaken = NULL;
  self->python_ran = false;
  self->out_bytes = self->joined = 0; /* after an error, they were of another connection */
  while (!PyErr_Occurred()) {
    int count, wait_ms = fmin(fmax(0, ceil((until_s - now_s) * 1000 - 1e-3)), INT_MAX);
    Py_BEGIN_ALLOW_THREADS
    count = epoll_wait(self->epoll_fd, events, EVENTS_MAX, wait_ms);
    Py_END_ALLOW_THREADS
    if (count < 0 && errno != EINTR) PyErr_SetFromErrno(PyExc_OSError);
    if (count <= 0 || (overtaken = turn(self, events, count, left))) break;
    if (PyList_GET_SIZE(left) || self->python_ran || (now_s = monotonic_s()) >= until_s) break;
  }
  if (overtaken) Py_SETREF(left, overtaken);
  if (PyErr_Occurred()) Py_CLEAR(left);
  return left;
}

/* -- takeover -------------------------------------------------------------------------------- */

/* Return the number of a handler that takes too long; 0 once closed. Without the GIL. */
static unsigned long await_overdue(Poller *self) {
  unsigned long overdue = 0;
  pthread_mutex_lock(&self->mutex);
  while (!self->closed && !overdue) {
    unsigned long seen = self->started;
    struct timespec tick;
    clock_gettime(CLOCK_MONOTONIC, &tick);
    tick.tv_sec += (tick.tv_nsec + TICK_NS) / 1000000000;
    tick.tv_nsec = (tick.tv_nsec + TICK_NS) % 1000000000;
    while (!self->urgent && !pthread_cond_timedwait(&self->changed, &self->mutex, &tick)) continue;
    if (atomic_exchange(&self->urgent, false)) {
      overdue = self->running;
    } else if (seen && self->running == seen) {
      overdue = seen;
    } else {
      /* `begin_lending` writes these two, then reads `parked`: one side notices the other. */
      self->parked = true;
      while (self->started == seen && !self->running && !self->closed)
        pthread_cond_wait(&self->changed, &self->mutex);
      self->parked = false;
    }
  }
  pthread_mutex_unlock(&self->mutex);
  return overdue;
}

static PyObject *poller_stand_by(Poller *self, PyObject *Py_UNUSED(ignored)) {
  unsigned long overdue;
  self->has_standby = true;
  do {
    Py_BEGIN_ALLOW_THREADS
    overdue = await_overdue(self);
    Py_END_ALLOW_THREADS
  } while (overdue && self->running != overdue);
  self->has_standby = false;
  if (!overdue) Py_RETURN_NONE;
  self->running = 0; /* the role moves here, in one step under the GIL */
  Span unsent = {self->out, self->out + self->out_bytes};
  return Py_BuildValue("NNNNNO", Py_NewRef(self->connection), Py_NewRef(ITEM(self->route, ENTRY)),
                       bytes_of(self->frame.meta), bytes_of(unsent), bytes_of(self->unread), self->scope);
}

static PyObject *poller_is_lent(Poller *self, PyObject *Py_UNUSED(ignored)) {
  return PyBool_FromLong(self->lent_thread == PyThread_get_thread_ident());
}

static PyObject *poller_lent_s(Poller *self, PyObject *Py_UNUSED(ignored)) {
  return PyFloat_FromDouble(self->lent_s + (self->lent_thread ? monotonic_s() - self->lent_since_s : 0));
}

static PyObject *poller_give_up(Poller *self, PyObject *Py_UNUSED(ignored)) {
  self->urgent = self->running != 0;
  wake_standby(self);
  Py_RETURN_NONE;
}

static PyObject *poller_abandon(Poller *self, PyObject *Py_UNUSED(ignored)) {
  self->abandoned = true;
  Py_RETURN_NONE;
}

static PyObject *poller_close(Poller *self, PyObject *Py_UNUSED(ignored)) {
  self->closed = true;
  wake_standby(self);
  Py_RETURN_NONE;
}

/* -- the type -------------------------------------------------------------------------------- */

static PyObject *poller_new(PyTypeObject *type, PyObject *arguments, PyObject *Py_UNUSED(named)) {
  Poller *self = (Poller *)type->tp_alloc(type, 0);
  PyObject *loop, *thread, *workers, *connections, *context, *scope_variable, *scope_class;
  if (!self || !PyArg_ParseTuple(arguments, "OOOO!i(nnn)(ddd)(OOO)", &loop, &thread, &workers, &PyDict_Type,
                                 &connections, &self->epoll_fd, &self->body_bytes_max,
                                 &self->reply_bytes_max, &self->calls_max, &self->call_s_max,
                                 &self->inline_warn_s, &self->fast_s, &context, &scope_variable, &scope_class)) {
    Py_XDECREF(self);
    return NULL;
  }
  self->loop = Py_NewRef(loop);
  self->thread = Py_NewRef(thread);
  self->workers = Py_NewRef(workers);
  self->connections = Py_NewRef(connections);
  self->context = Py_NewRef(context);
  self->scope_variable = Py_NewRef(scope_variable);
  self->scope_class = Py_NewRef(scope_class);
  self->reply_bytes_max = Py_MIN(self->reply_bytes_max, SHORT_REPLY_BYTES);
  pthread_condattr_t monotonic;
  pthread_condattr_init(&monotonic);
  pthread_condattr_setclock(&monotonic, CLOCK_MONOTONIC);
  pthread_cond_init(&self->changed, &monotonic);
  pthread_mutex_init(&self->mutex, NULL);
  self->in = PyMem_Malloc(READ_BYTES_MAX);
  self->out = PyMem_Malloc(2 * SHORT_REPLY_BYTES + REPLY_HEAD_BYTES_MAX); /* see `join_reply` */
  if (self->in && self->out) return (PyObject *)self;
  Py_DECREF(self);
  return PyErr_NoMemory();
}

/* There is no tp_clear: the Python objects of each cycle have one. */
static int poller_traverse(Poller *self, visitproc visit, void *arg) {
  Py_VISIT(self->loop);
  Py_VISIT(self->thread);
  Py_VISIT(self->workers);
  Py_VISIT(self->connections);
  Py_VISIT(self->context);
  Py_VISIT(self->scope_variable);
  Py_VISIT(self->scope_class);
  return 0;
}

/* The condition holds no resource. Destroying it would wait, in a forked child for ever. */
static void poller_dealloc(Poller *self) {
  PyObject_GC_UnTrack(self);
  Py_XDECREF(self->loop);
  Py_XDECREF(self->thread);
  Py_XDECREF(self->workers);
  Py_XDECREF(self->connections);
  Py_XDECREF(self->context);
  Py_XDECREF(self->scope_variable);
  Py_XDECREF(self->scope_class);
  PyMem_Free(self->in);
  PyMem_Free(self->out);
  Py_TYPE(self)->tp_free(self);
}

/* _plane.pyi describes them. */
static PyMethodDef poller_methods[] = {
    {"poll", (PyCFunction)poller_poll, METH_O, NULL},
    {"stand_by", (PyCFunction)poller_stand_by, METH_NOARGS, NULL},
    {"is_lent", (PyCFunction)poller_is_lent, METH_NOARGS, NULL},
    {"lent_s", (PyCFunction)poller_lent_s, METH_NOARGS, NULL},
    {"give_up", (PyCFunction)poller_give_up, METH_NOARGS, NULL},
    {"abandon", (PyCFunction)poller_abandon, METH_NOARGS, NULL},
    {"close", (PyCFunction)poller_close, METH_NOARGS, NULL},
    {0},
};

PyTypeObject PollerType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "libevrpc.protocols.prpc._plane.Poller",
    .tp_basicsize = sizeof(Poller),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC,
    .tp_new = poller_new,
    .tp_traverse = (traverseproc)poller_traverse,
    .tp_dealloc = (destructor)poller_dealloc,
    .tp_methods = poller_methods,
};
