/* SessionCore of server/connection/session.py, TableCore of server/calls/table.py, CallCore of call.py there. */
#include "native.h"

#include <math.h>

typedef struct {
  PyObject_HEAD
  PyObject *calls, *frames, *poller, *timers, *transport;
  END_OF_OBJECTS;
} Session;

typedef struct {
  PyObject_HEAD
  PyObject *owner, *host, *poller, *context, *in_flight, *postponed;
  END_OF_OBJECTS;
  long long last_number, calls_max, fitting_reply_bytes, finishing;
  double next_deadline_s, timeout_max_s, slow_call_s, watched_share;
  char needs_admission_checks;
} Table;

typedef struct {
  PyObject_HEAD
  PyObject *owner, *request, *entry, *scope, *controller, *number, *encoded_reply, *on_cancel;
  PyObject *visit, *turn, *commits;
  END_OF_OBJECTS;
  double arrived_s, deadline_s, started_s, returned_s;
  unsigned long thread;
  char needs_recording;
} Call;

/* -- SessionCore ----------------------------------------------------------------------------- */

static PyObject *on_bytes(Session *self, PyObject *data) {
  Poller *poller = checked(self->poller, &PollerType);
  Py_ssize_t size = poller ? PyObject_Size(data) : -1;
  if (size < 0) return NULL;
  PUT(self->timers, last_read_s, PyFloat_FromDouble(poller->now_s));
  PyObject *events = PyList_New(0);
  PyObject *end = self->frames == Py_None ? Py_NewRef(zero) : CALL(cut, self->frames, data, zero, events);
  Py_ssize_t cut_bytes = end ? integer(end) : 0;
  if (!PyErr_Occurred() && cut_bytes == size && PyList_GET_SIZE(events) == 1) {
    DO(admit, self->calls, PyList_GET_ITEM(events, 0));
  } else if (!PyErr_Occurred() && cut_bytes == size) {
    DO(cork, self->transport);
    for (Py_ssize_t index = 0; index < PyList_GET_SIZE(events); index++)
      if (!drop(ATTRIBUTE(self->transport, closed))) DO(admit, self->calls, PyList_GET_ITEM(events, index));
    DO(uncork, SELF);
  } else if (!PyErr_Occurred()) {
    PyObject *rest = cut_bytes ? PySequence_GetSlice(data, cut_bytes, size) : Py_NewRef(data);
    DO(receive, SELF, events, rest);
    Py_XDECREF(rest);
  }
  Py_XDECREF(events);
  Py_XDECREF(end);
  return result_of(Py_None);
}

static PyObject *respond(Session *self, PyObject *const *arguments, Py_ssize_t count) {
  if (!takes(count, 2, 2)) return NULL;
  PyObject *request = arguments[0];
  PyObject *outcome = arguments[1];
  bool has_plain_frame = IS(request, allows_shortcuts) && GET(GET(request, engine), frames) != Py_None &&
                         PyBytes_CheckExact(outcome) &&
                         PyBytes_GET_SIZE(outcome) < integer(CONSTANT("net.pieces", LONG_BYTES));
  if (!has_plain_frame) return CALL(respond_by_engine, SELF, request, outcome);
  PyObject *frame = CALL(reply_frame, GET(GET(request, engine), frames), request, outcome);
  bool sent = DO(send, self->transport, frame);
  Py_XDECREF(frame);
  return sent || PyErr_Occurred() ? result_of(Py_True) : ATTRIBUTE(self->transport, closed);
}

static PyMemberDef Session_members[] = {
    OBJECT(Session, calls),  OBJECT(Session, frames),    OBJECT(Session, poller),
    OBJECT(Session, timers), OBJECT(Session, transport), {0},
};
static PyMethodDef Session_methods[] = {
    METHOD(on_bytes, on_bytes, METH_O),
    METHOD(respond, respond, METH_FASTCALL),
    {0},
};
DEFINE_TYPE(SessionCore, Session, NULL);

/* -- TableCore ------------------------------------------------------------------------------- */

static int init_table(Table *self, PyObject *arguments, PyObject *Py_UNUSED(keywords)) {
  PyObject *owner, *host, *poller, *context, *limits;
  if (!PyArg_ParseTuple(arguments, "OOO!O!O", &owner, &host, &PollerType, &poller, &PyContext_Type, &context, &limits))
    return -1;
  self->calls_max = integer(GET(limits, calls_max));
  self->fitting_reply_bytes = integer(GET(limits, fitting_reply_bytes));
  self->timeout_max_s = number(GET(limits, timeout_max_s));
  self->slow_call_s = number(GET(limits, slow_call_s));
  self->watched_share = number(GET(limits, watched_share));
  if (PyErr_Occurred()) return -1;
  ASSIGN(self->owner, owner);
  ASSIGN(self->host, host);
  ASSIGN(self->poller, poller);
  ASSIGN(self->context, context);
  self->next_deadline_s = INFINITY;
  self->needs_admission_checks = true;
  return KEEP(self->in_flight, PyDict_New()) ? 0 : -1;
}

/* Make an object of a class that has no constructor. */
static PyObject *make(PyObject *kind) {
  PyTypeObject *type = checked(kind, &PyType_Type);
  PyObject *nothing = type && !PyErr_Occurred() ? PyTuple_New(0) : NULL;
  PyObject *made = nothing ? type->tp_new(type, nothing, NULL) : NULL;
  Py_XDECREF(nothing);
  return made;
}

static PyObject *enter(Table *self, PyObject *request, PyObject *entry) {
  PyObject *made = make(CONSTANT("server.calls.call", ServerCall));
  Poller *poller = checked(self->poller, &PollerType);
  Call *call = made && poller ? checked(made, &CallCoreType) : NULL;
  if (call && KEEP(call->scope, make(CONSTANT("call.scope", CallScope))) &&
      KEEP(call->number, PyLong_FromLongLong(++self->last_number))) {
    ASSIGN(call->owner, SELF);
    ASSIGN(call->request, request);
    ASSIGN(call->entry, entry);
    SET(call->scope, call, made);
    double timeout_s = integer(GET(request, timeout_ms)) / 1000.0;
    if (timeout_s <= 0 || timeout_s >= self->timeout_max_s) timeout_s = self->timeout_max_s;
    call->arrived_s = poller->now_s;
    call->deadline_s = poller->now_s + timeout_s;
    INCREMENT(self->host, calls);
    INCREMENT(entry, calls);
    PyObject *unfinished = GET(self->host, unfinished);
    if (!PyErr_Occurred() && !PyDict_SetItem(self->in_flight, call->number, made) &&
        !PyDict_SetItem(unfinished, made, Py_None) && call->deadline_s < self->next_deadline_s) {
      PyObject *deadline = PyFloat_FromDouble(call->deadline_s);
      DO(set_timer, SELF, deadline);
      Py_XDECREF(deadline);
    }
    if (!IS(self->host, is_watched)) DO(begin_watch, self->host);
  }
  if (PyErr_Occurred()) Py_CLEAR(made);
  return made;
}

static PyObject *enter_method(Table *self, PyObject *const *arguments, Py_ssize_t count) {
  return takes(count, 2, 2) ? enter(self, arguments[0], arguments[1]) : NULL;
}

static PyObject *admit(Table *self, PyObject *request) {
  Poller *poller = checked(self->poller, &PollerType);
  PyObject *by_name = GET(GET(self->host, methods), by_name);
  PyObject *name = GET(GET(request, head), name);
  if (PyErr_Occurred()) return NULL;
  PyObject *entry = PyDict_GetItemWithError(by_name, name);
  bool rule_may_apply = !entry || IS(entry, needs_admission_checks) || self->needs_admission_checks ||
                        !IS(request, allows_shortcuts) || PyDict_Size(self->in_flight) >= self->calls_max;
  if (rule_may_apply) return CALL(screen, SELF, request);
  bool is_inline = poller->at_home && IS(entry, inline);
  bool is_job = poller->takes_jobs && IS(entry, fast);
  if (!is_inline && !is_job && !IS(entry, is_async)) return CALL(screen, SELF, request);
  PyObject *call = enter(self, request, Py_NewRef(entry));
  if (is_inline) DO(run, call);
  else if (is_job) DO(append, poller->jobs, call);
  else DO(start, GET(self->host, executors), call);
  Py_XDECREF(call);
  Py_DECREF(entry);
  return result_of(Py_None);
}

/* As `Histogram.add`. */
void count_duration(PyObject *histogram, double seconds) {
  PyObject *bounds = GET(histogram, bounds);
  PyObject *counts = GET(histogram, counts);
  if (!checked(bounds, &PyTuple_Type) || !checked(counts, &PyList_Type)) return;
  Py_ssize_t index = 0;
  while (index < PyTuple_GET_SIZE(bounds) && number(PyTuple_GET_ITEM(bounds, index)) < seconds) index++;
  PyObject *before = PyList_GetItem(counts, index);
  PyObject *after = before ? PyLong_FromLongLong(integer(before) + 1) : NULL;
  if (after) PyList_SetItem(counts, index, after);
  PUT(histogram, sum_s, PyFloat_FromDouble(number(GET(histogram, sum_s)) + seconds));
}

static PyObject *remove_work(Table *self, PyObject *call) {
  PyObject *unfinished = checked(GET(self->host, unfinished), &PyDict_Type);
  if (unfinished) Py_XDECREF(pop(unfinished, call));
  if (IS(self->host, stopping)) DO(wake_stop, self->host);
  return result_of(Py_None);
}

static bool finish(Table *self, Call *call, PyObject *outcome) {
  PyObject *removed = pop(self->in_flight, call->number);
  PyObject *answer;
  if (!removed) return false;
  self->finishing++;
  double took_s = monotonic_s() - call->arrived_s;
  count_duration(GET(call->entry, latency), took_s);
  bool is_quick_success = PyBytes_CheckExact(outcome) && PyBytes_GET_SIZE(outcome) <= self->fitting_reply_bytes &&
                          took_s <= self->slow_call_s &&
                          took_s < self->watched_share * (call->deadline_s - call->arrived_s);
  if (is_quick_success && call->returned_s && !call->needs_recording) {
    SET(call->scope, call, Py_None);
    ASSIGN(call->controller, Py_None);
    Py_XDECREF(remove_work(self, (PyObject *)call));
    answer = Py_NewRef(outcome);
  } else {
    answer = CALL(record, SELF, (PyObject *)call, outcome);
  }
  if (answer && answer != Py_None && !DO(respond, self->owner, call->request, answer))
    DO(respond_when_full, SELF, (PyObject *)call, answer);
  self->finishing--;
  if (PyErr_Occurred()) {
    PyObject *error = take_exception();
    DO(fail_connection, SELF, error);
    Py_DECREF(error);
  }
  Py_XDECREF(answer);
  Py_DECREF(removed);
  return true;
}

static PyObject *finish_method(Table *self, PyObject *const *arguments, Py_ssize_t count) {
  Call *call = takes(count, 2, 2) ? checked(arguments[0], &CallCoreType) : NULL;
  return BOOL_RESULT(call && finish(self, call, arguments[1]));
}

static PyObject *count_unanswered(Table *self, PyObject *Py_UNUSED(none)) {
  Py_ssize_t in_flight = PyDict_Size(self->in_flight);
  return in_flight < 0 ? NULL : PyLong_FromLongLong(in_flight + self->finishing);
}

static PyMemberDef Table_members[] = {
    OBJECT(Table, owner), /* replaced only while no call is in flight or being finished */
    FIXED(Table, host),
    FIXED(Table, poller),
    FIXED(Table, context),
    FIXED(Table, in_flight),
    OBJECT(Table, postponed),
    VALUE(Table, T_LONGLONG, last_number),
    VALUE(Table, T_DOUBLE, next_deadline_s),
    VALUE(Table, T_BOOL, needs_admission_checks),
    {0},
};
static PyMethodDef Table_methods[] = {
    METHOD(admit, admit, METH_O),
    METHOD(enter, enter_method, METH_FASTCALL),
    METHOD(finish, finish_method, METH_FASTCALL),
    METHOD(remove_work, remove_work, METH_O),
    METHOD(count_unanswered, count_unanswered, METH_NOARGS),
    {0},
};
DEFINE_TYPE(TableCore, Table, init_table);

/* -- CallCore -------------------------------------------------------------------------------- */

static PyObject *invoke(Call *self, PyObject *arguments) {
  PyObject *controller = NULL;
  PyObject *times = GET(self->entry, times);
  if (IS(self->entry, takes_controller))
    controller = self->controller == Py_None ? CALL(new_controller, SELF) : Py_NewRef(self->controller);
  bool sampled = self->started_s >= number(GET(times, due_s));
  PyObject *handler = NULL;
  if (!PyErr_Occurred()) handler = sampled ? ATTRIBUTE(times, run) : Py_NewRef(GET(self->entry, handler));
  PyObject *result = handler ? call_function(handler, arguments, controller) : NULL;
  Py_XDECREF(handler);
  Py_XDECREF(controller);
  return result;
}

static void note_return(Call *self) {
  self->returned_s = monotonic_s();
  double took_s = self->returned_s - self->started_s;
  if (took_s >= number(GET(self->entry, unremarkable_s))) {
    PyObject *took = PyFloat_FromDouble(took_s);
    DO(note_duration, SELF, took);
    Py_XDECREF(took);
  }
}

static PyObject *note_return_method(Call *self, PyObject *Py_UNUSED(none)) {
  note_return(self);
  return result_of(Py_None);
}

static bool has_attributes(PyObject *object) {
  PyObject *attributes = PyObject_GenericGetDict(object, NULL);
  bool has = !attributes || PyDict_GET_SIZE(attributes);
  Py_XDECREF(attributes);
  return has;
}

static bool begin_run(Call *self) {
  Table *table = checked(self->owner, &TableCoreType);
  self->thread = PyThread_get_thread_ident();
  self->started_s = monotonic_s();
  return table && !PyErr_Occurred() && PyDict_Contains(table->in_flight, self->number) > 0;
}

static PyObject *begin_run_method(Call *self, PyObject *Py_UNUSED(none)) { return BOOL_RESULT(begin_run(self)); }

static PyObject *prepare_handler(Call *self, PyObject *Py_UNUSED(none)) {
  PyObject *variable = CONSTANT("call.scope", SCOPE);
  PyObject *request = self->request;
  if (PyErr_Occurred()) return NULL;
  drop(PyContextVar_Set(variable, self->scope));
  if (!IS(request, allows_shortcuts)) return CALL(decode, SELF);
  return call_function(GET(self->entry, decode), GET(request, payload), GET(GET(request, head), content_type));
}

static PyObject *encode(Call *self, PyObject *result) {
  return call_function(GET(self->entry, encode), result, GET(GET(self->request, head), content_type));
}

static PyObject *encode_body(Call *self, PyObject *result) {
  Table *table = checked(self->owner, &TableCoreType);
  PyObject *body = encode(self, result);
  if (body && !(PyBytes_CheckExact(body) && PyBytes_GET_SIZE(body) <= table->fitting_reply_bytes))
    Py_SETREF(body, CALL(within_limit, SELF, body));
  return body;
}

static bool end_run(Call *self, PyObject *result) {
  Table *table = checked(self->owner, &TableCoreType);
  if (!table) return false;
  if (!IS(self->request, allows_shortcuts) || (self->controller != Py_None && has_attributes(self->controller)))
    return DO(finish_run, SELF, result, Py_None);
  note_return(self);
  PyObject *outcome = self->encoded_reply == Py_None ? encode(self, result) : Py_NewRef(self->encoded_reply);
  ASSIGN(self->encoded_reply, Py_None);
  if (!outcome) {
    PyObject *error = take_exception();
    outcome = CALL(error_of, SELF, error, Py_None, Py_True);
    Py_DECREF(error);
  }
  bool waits = self->commits != Py_None;
  if (outcome && !waits && self->turn != Py_None) {
    PyObject *turn = Py_NewRef(self->turn);
    DO(release, turn);
    Py_DECREF(turn);
  }
  bool finished = outcome && !PyErr_Occurred() && (waits ? DO(answer, SELF, outcome) : finish(table, self, outcome));
  Py_XDECREF(outcome);
  return finished;
}

static PyObject *end_run_method(Call *self, PyObject *result) { return BOOL_RESULT(end_run(self, result)); }

static bool run_in_context(Call *self) {
  if (!begin_run(self)) return false;
  PyObject *arguments = prepare_handler(self, NULL);
  PyObject *around = GET(self->entry, around);
  PyObject *result = NULL;
  bool finished;
  if (arguments && around == Py_None) result = invoke(self, arguments);
  else if (arguments) result = call_function(around, SELF, arguments);
  Py_XDECREF(arguments);
  if (result) {
    finished = end_run(self, result);
    Py_DECREF(result);
  } else {
    PyObject *error = take_exception();
    finished = DO(finish_run, SELF, Py_None, error);
    Py_DECREF(error);
  }
  return finished;
}

static PyObject *run(Call *self, PyObject *Py_UNUSED(none)) {
  Table *table = checked(self->owner, &TableCoreType);
  if (table && table->postponed != Py_None && DO(postpone, self->owner, SELF)) return result_of(Py_None);
  PyObject *context = table && !PyErr_Occurred() ? PyContext_Copy(table->context) : NULL;
  if (context && !PyContext_Enter(context)) {
    bool finished = run_in_context(self);
    if (!PyContext_Exit(context) && !finished) DO(after_run, SELF, context);
  }
  Py_XDECREF(context);
  if (table && PyErr_Occurred()) {
    PyObject *error = take_exception();
    DO(fail_connection, self->owner, error);
    DO(after_run, SELF, Py_None);
    Py_DECREF(error);
  }
  return result_of(Py_None);
}

static PyMemberDef Call_members[] = {
    FIXED(Call, owner),
    FIXED(Call, request),
    FIXED(Call, entry),
    FIXED(Call, scope),
    FIXED(Call, number),
    OBJECT(Call, controller),
    OBJECT(Call, encoded_reply),
    OBJECT(Call, on_cancel),
    OBJECT(Call, visit),
    OBJECT(Call, turn),
    OBJECT(Call, commits),
    VALUE(Call, T_DOUBLE, arrived_s),
    VALUE(Call, T_DOUBLE, deadline_s),
    VALUE(Call, T_DOUBLE, started_s),
    VALUE(Call, T_DOUBLE, returned_s),
    VALUE(Call, T_ULONG, thread),
    VALUE(Call, T_BOOL, needs_recording),
    {0},
};
static PyMethodDef Call_methods[] = {
    METHOD(run, run, METH_NOARGS),
    METHOD(begin_run, begin_run_method, METH_NOARGS),
    METHOD(prepare_handler, prepare_handler, METH_NOARGS),
    METHOD(invoke, invoke, METH_O),
    METHOD(encode_body, encode_body, METH_O),
    METHOD(end_run, end_run_method, METH_O),
    METHOD(note_return, note_return_method, METH_NOARGS),
    {0},
};
DEFINE_TYPE(CallCore, Call, NULL);
