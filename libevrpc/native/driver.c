/* RouterCore of client/router.py, `run_blocking` of drivers.py, `StubMethod.__call__` of stubs.py.
 *
 * The two functions make a first try that succeeds. They leave all else to their references, which
 * alone decide about errors and further tries.
 */
#include "native.h"

/* -- RouterCore ------------------------------------------------------------------------------ */

typedef struct {
  PyObject_HEAD
  PyObject *only;
  END_OF_OBJECTS;
  long long uncredited;
  double credited_s;
} Router;

static PyObject *pick(Router *self, PyObject *const *arguments, Py_ssize_t count) {
  if (!takes(count, 3, 3)) return NULL;
  PyObject *key = arguments[0];
  PyObject *tried = arguments[1];
  PyObject *now = arguments[2];
  if (number(now) - self->credited_s >= 1) DO(credit_calls, SELF, now);
  if (PyErr_Occurred()) return NULL;
  PyObject *picked = self->only != Py_None ? result_of(self->only) : CALL(choose, SELF, key, tried, now);
  if (picked && picked != Py_None && PyObject_Not(tried) > 0) self->uncredited++;
  return picked;
}

static PyObject *succeeded(Router *self, PyObject *const *arguments, Py_ssize_t count) {
  if (!takes(count, 5, 5)) return NULL;
  if (self->only != Py_None) return result_of(Py_None);
  PyObject *endpoint = arguments[0];
  PyObject *now = arguments[1];
  PyObject *latency = arguments[2];
  PyObject *method = arguments[3];
  PyObject *waited = arguments[4];
  DO(report, SELF, endpoint, now, latency, method, waited);
  return result_of(Py_None);
}

static PyMemberDef Router_members[] = {
    OBJECT(Router, only),
    VALUE(Router, T_LONGLONG, uncredited),
    VALUE(Router, T_DOUBLE, credited_s),
    {0},
};
static PyMethodDef Router_methods[] = {METHOD(pick, pick, METH_FASTCALL), METHOD(succeeded, succeeded, METH_FASTCALL), {0}};
DEFINE_TYPE(RouterCore, Router, NULL);

/* -- the blocking driver --------------------------------------------------------------------- */

/* Clear an exception that the reference will meet again; return false for one such as Ctrl-C. */
static bool forgiven(void) {
  if (PyErr_Occurred() && PyErr_ExceptionMatches(PyExc_Exception)) PyErr_Clear();
  return !PyErr_Occurred();
}

static PyObject *connection_of(PyObject *channel) {
  PyObject *current = GET(channel, current);
  bool usable = current != Py_None && GET(current, down) == Py_None && !IS(current, going_away);
  return usable ? Py_NewRef(current) : CALL(connection, channel);
}

/* As `Attempts.request`; NULL without an exception if the request cannot be sent. */
static PyObject *request_of(PyObject *options, PyObject *payload, PyObject *call) {
  PyObject *metadata = GET(options, metadata);
  if (GET(options, key) != Py_None) SET(call, stays, Py_True);
  if (IS(options, idempotent)) {
    PyObject *retries_max = ATTRIBUTE(GET(options, router), retries_max);
    if (retries_max && integer(retries_max) > 0) SET(call, repeatable, Py_True);
    Py_XDECREF(retries_max);
  }
  if (PyErr_Occurred()) return NULL;
  PyObject *frame = CALL(encode, GET(GET(options, spec), encoder), GET(call, correlation_id), payload,
                         GET(options, timeout_ms), metadata, Py_None);
  if (frame && metadata != Py_None && PyObject_Size(frame) > integer(GET(GET(options, settings), frame_bytes_max)))
    Py_CLEAR(frame);
  forgiven();
  return frame;
}

/* Make a try on the endpoint that was picked; return its call once that is done. */
static PyObject *try_on(PyObject *picked, PyObject *options, PyObject *payload, PyObject *started) {
  PyObject *endpoint = PyTuple_GetItem(picked, 0);
  PyObject *channel = PyTuple_GetItem(picked, 1);
  PyObject *connection = channel ? connection_of(channel) : NULL;
  PyObject *call = copy_of(CONSTANT("channel.pending", NEW_CALL));
  if (call) PUT(call, correlation_id, PyObject_CallNoArgs(GET(connection, next_id)));
  PUT(call, deadline_s, PyFloat_FromDouble(number(started) + number(GET(options, timeout_s))));
  if (call) SET(call, endpoint, endpoint);
  SET(call, started_s, started);
  SET(call, on_headers, GET(options, on_headers));
  SET(call, dialled, IS(connection, open) ? Py_False : Py_True);
  PyObject *frame = request_of(options, payload, call);
  PyObject *run = GET(connection, run);
  if (frame) drop(call_function(run, call, frame));
  if (!frame || PyErr_Occurred()) {
    if (endpoint) FINALLY(DO(released, GET(options, router), endpoint, started));
    Py_CLEAR(call);
  }
  Py_XDECREF(frame);
  Py_XDECREF(connection);
  return call;
}

/* As `Attempts.after` and `finish`; NULL without an exception unless the reply is a plain result. */
static PyObject *response_of(PyObject *options, PyObject *call) {
  PyObject *reply = GET(call, reply);
  PyObject *spec = GET(options, spec);
  PyObject *router = GET(options, router);
  bool has_result = reply != Py_None && GET(call, failure) == Py_None && GET(reply, error_code) == zero;
  if (!has_result) return NULL;
  bool needs_conversion = GET(reply, content_type) != zero && GET(spec, convert_reply) != Py_None;
  if (needs_conversion || GET(reply, compress_type) != zero) return NULL;
  double now_s = monotonic_s();
  PyObject *endpoint = GET(call, endpoint);
  PyObject *controller = GET(options, controller);
  PyObject *parse = GET(spec, from_string) == Py_None ? GET(spec, parse) : GET(spec, from_string);
  PyObject *response = call_function(parse, GET(reply, payload), NULL);
  if (!response) {
    if (!forgiven()) FINALLY(DO(released, router, endpoint, GET(call, started_s)));
    return NULL;
  }
  PyObject *now = PyFloat_FromDouble(now_s);
  PyObject *waited = PyFloat_FromDouble(now_s - number(GET(call, started_s)));
  DO(succeeded, router, endpoint, now, IS(call, dialled) ? zero : waited, GET(spec, label), waited);
  if (controller != Py_None) DO(note_end, controller, reply, endpoint, zero, waited);
  else if (IS(GET(options, settings), intercepted) && !PyErr_Occurred())
    PUT(options, end, PyTuple_Pack(4, reply, endpoint, zero, waited));
  Py_XDECREF(now);
  Py_XDECREF(waited);
  if (PyErr_Occurred()) Py_CLEAR(response);
  return response;
}

/* The options have one flag; the other two conditions can change from call to call. */
static bool needs_reference(PyObject *options, PyObject *payload) {
  if (GET(options, needs_attempts) != Py_False || IS(GET(options, router), redirects)) return true;
  long long bytes_max = integer(GET(GET(options, settings), request_bytes_max));
  return !PyBytes_CheckExact(payload) || PyBytes_GET_SIZE(payload) > bytes_max;
}

PyObject *run_blocking(PyObject *reference, PyObject *const *arguments, size_t count, PyObject *keywords) {
  if (count != 2 || keywords) return PyObject_Vectorcall(reference, arguments, count, keywords);
  PyObject *options = arguments[0];
  PyObject *payload = arguments[1];
  if (needs_reference(options, payload))
    return PyErr_Occurred() ? NULL : PyObject_Vectorcall(reference, arguments, count, keywords);
  PyObject *refusal = CONSTANT("errors", RpcError);
  PyObject *started = PyFloat_FromDouble(monotonic_s());
  PyObject *untried = PyTuple_New(0);
  PyObject *picked = CALL(pick, GET(options, router), GET(options, key), untried, started);
  if (!picked && PyErr_ExceptionMatches(refusal)) PyErr_Clear();
  PyObject *call = picked && picked != Py_None ? try_on(picked, options, payload, started) : NULL;
  PyObject *response = call ? response_of(options, call) : NULL;
  if (!response && !PyErr_Occurred())
    response = PyObject_Vectorcall(reference, (PyObject *[]){options, payload, call}, call ? 3 : 2, NULL);
  Py_XDECREF(started);
  Py_XDECREF(untried);
  Py_XDECREF(picked);
  Py_XDECREF(call);
  return response;
}

/* -- the loop driver ------------------------------------------------------------------------- */

PyObject *new_client_call(PyObject *reference, PyObject *const *arguments, size_t count, PyObject *keywords) {
  if (count != 4 || keywords) return PyObject_Vectorcall(reference, arguments, count, keywords);
  PyObject *call = copy_of(CONSTANT("channel.pending", NEW_CALL));
  if (!call) return NULL;
  SET(call, correlation_id, arguments[0]);
  SET(call, deadline_s, arguments[1]);
  SET(call, on_done, arguments[2]);
  SET(call, loop, arguments[3]);
  if (PyErr_Occurred()) Py_CLEAR(call);
  return call;
}

/* -- options --------------------------------------------------------------------------------- */

PyObject *copy_defaults(PyObject *reference, PyObject *const *arguments, size_t count, PyObject *keywords) {
  bool exact = count == 1 && (PyObject *)Py_TYPE(arguments[0]) == CONSTANT("client.options", CallOptions);
  return exact || PyErr_Occurred() ? copy_of(arguments[0]) : PyObject_Vectorcall(reference, arguments, count, keywords);
}

PyObject *check_metadata(PyObject *reference, PyObject *const *arguments, size_t count, PyObject *keywords) {
  bool is_text = count && PyDict_CheckExact(arguments[0]);
  PyObject *key, *value;
  for (Py_ssize_t position = 0; is_text && PyDict_Next(arguments[0], &position, &key, &value);)
    is_text = PyUnicode_Check(key) && PyUnicode_Check(value);
  return is_text ? Py_NewRef(Py_None) : PyObject_Vectorcall(reference, arguments, count, keywords);
}

/* -- a stub's method ------------------------------------------------------------------------- */

/* As `on_any_loop`; a thread that has ever run one is left to the reference. */
static bool may_run_a_loop(void) {
  PyObject *threads = CONSTANT("net.eventloop", LOOP_THREADS);
  PyObject *thread = PyErr_Occurred() ? NULL : PyLong_FromUnsignedLong(PyThread_get_thread_ident());
  bool found = !thread || PyDict_Contains(threads, thread);
  Py_XDECREF(thread);
  return found;
}

/* Return the defaults that `ClientBase.call_options` would return, if it has them. */
static PyObject *default_options(PyObject *client, PyObject *spec) {
  PyObject *variable = CONSTANT("call.scope", SCOPE);
  PyObject *scope;
  if (may_run_a_loop() || PyContextVar_Get(variable, NULL, &scope)) return NULL;
  Py_DECREF(scope);
  if (scope != Py_None) return NULL;
  PyObject *kept = ATTRIBUTE(client, default_options);
  PyObject *timeout = ATTRIBUTE(client, timeout_s);
  PyObject *options = timeout ? PyDict_GetItemWithError(kept, spec) : NULL;
  bool is_current = options && PyFloat_CheckExact(timeout) && number(GET(options, timeout_s)) == number(timeout);
  bool is_shared = is_current && !IS(GET(options, settings), intercepted);
  options = is_shared ? Py_NewRef(options) : NULL;
  Py_XDECREF(kept);
  Py_XDECREF(timeout);
  return options;
}

PyObject *call_stub_method(PyObject *reference, PyObject *const *arguments, size_t count, PyObject *keywords) {
  PyObject *options = NULL;
  PyObject *payload = NULL;
  PyObject *response = NULL;
  if (count == 2 && !keywords) {
    PyObject *method = arguments[0];
    PyObject *request = arguments[1];
    PyObject *spec = GET(method, spec);
    if ((PyObject *)Py_TYPE(request) == GET(spec, request_class)) options = default_options(GET(method, client), spec);
    if (options) payload = CALL(SerializeToString, request);
  }
  if (payload) response = call_function(CONSTANT("client.drivers", run_blocking), options, payload);
  else if (forgiven()) response = PyObject_Vectorcall(reference, arguments, count, keywords);
  Py_XDECREF(options);
  Py_XDECREF(payload);
  return response;
}
