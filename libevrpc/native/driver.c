/* RouterCore of client/router.py, the two drivers of drivers.py, `StubMethod.__call__` of stubs.py.
 *
 * The functions make a first try that succeeds. They leave all else to their references, which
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
static PyMethodDef Router_methods[] = {
  METHOD(pick, pick, METH_FASTCALL), METHOD(succeeded, succeeded, METH_FASTCALL), {0}};
DEFINE_TYPE(RouterCore, Router, NULL);

/* -- a first try ----------------------------------------------------------------------------- */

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

/* Return the endpoint and the channel of a first try; NULL without an exception if there is none. */
static PyObject *pick_first(PyObject *options, PyObject *started) {
  PyObject *refusal = CONSTANT("errors", RpcError);
  PyObject *untried = PyTuple_New(0);
  PyObject *picked = CALL(pick, GET(options, router), GET(options, key), untried, started);
  if (!picked && PyErr_ExceptionMatches(refusal)) PyErr_Clear();
  if (picked == Py_None) Py_CLEAR(picked);
  Py_XDECREF(untried);
  return picked;
}

/* As `LoopDriver._try`, from the request on. */
static void start_on_loop(PyObject *driver, PyObject *connection, PyObject *call, PyObject *frame) {
  PyObject *retries_max = ATTRIBUTE(GET(GET(driver, options), router), retries_max);
  if (retries_max && !integer(retries_max)) SET(call, pinned, Py_True);
  Py_XDECREF(retries_max);
  PUT(call, on_done, ATTRIBUTE(driver, on_done));
  SET(call, loop, GET(driver, own_loop));
  if (PyErr_Occurred() || PyDict_SetItem(GET(driver, running), call, connection)) return;
  DO(start, connection, call, frame);
  if (!PyErr_Occurred() && !PyList_Size(GET(driver, unclaimed))) DO(cancel, connection, call);
}

/* Make a try on the endpoint that was picked, and return its call. Without a driver, it is done then. */
static PyObject *try_on(PyObject *picked, PyObject *options, PyObject *payload, PyObject *started, PyObject *driver) {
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
  if (GET(options, awaited) != Py_None && !PyErr_Occurred()) PyDict_SetItem(GET(options, awaited), options, call);
  PyObject *frame = request_of(options, payload, call);
  if (frame && driver) start_on_loop(driver, connection, call, frame);
  else if (frame) drop(call_function(GET(connection, run), call, frame));
  if (!frame || PyErr_Occurred()) {
    if (endpoint) FINALLY(DO(released, GET(options, router), endpoint, started));
    Py_CLEAR(call);
  }
  Py_XDECREF(frame);
  Py_XDECREF(connection);
  return call;
}

/* As `Attempts.after` and the decoding of `finish`; NULL without an exception unless the reply is a plain result.
   `parse_error` gets what a parser of the program has raised, so that it does not run again. */
static PyObject *response_of(PyObject *options, PyObject *call, PyObject **parse_error) {
  PyObject *reply = GET(call, reply);
  PyObject *spec = GET(options, spec);
  PyObject *router = GET(options, router);
  bool has_result = reply != Py_None && GET(call, failure) == Py_None && GET(reply, error_code) == zero;
  if (!has_result) return NULL;
  bool needs_conversion = GET(reply, content_type) != zero && GET(spec, convert_reply) != Py_None;
  if (needs_conversion || GET(reply, compress_type) != zero) return NULL;
  double now_s = monotonic_s();
  PyObject *endpoint = GET(call, endpoint);
  bool is_programs = GET(spec, from_string) == Py_None;
  PyObject *parse = is_programs ? GET(spec, parse) : GET(spec, from_string);
  PyObject *response = call_function(parse, GET(reply, payload), NULL);
  if (!response) {
    if (is_programs && PyErr_ExceptionMatches(PyExc_Exception)) *parse_error = take_exception();
    else if (!forgiven()) FINALLY(DO(released, router, endpoint, GET(call, started_s)));
    return NULL;
  }
  PyObject *now = PyFloat_FromDouble(now_s);
  PyObject *waited = PyFloat_FromDouble(now_s - number(GET(call, started_s)) - number(GET(call, unplaced_s)));
  DO(succeeded, router, endpoint, now, IS(call, dialled) ? zero : waited, GET(spec, label), waited);
  Py_XDECREF(now);
  Py_XDECREF(waited);
  if (PyErr_Occurred()) Py_CLEAR(response);
  return response;
}

/* As the rest of `Attempts.finish`. */
static void note_end(PyObject *options, PyObject *call) {
  if (GET(options, awaited) != Py_None) Py_XDECREF(pop(GET(options, awaited), options));
  if (GET(options, dependency) != Py_None)
    count_duration(GET(GET(options, dependency), latency), monotonic_s() - number(GET(call, started_s)));
  PyObject *controller = GET(options, controller);
  if (controller == Py_None && !IS(GET(options, settings), intercepted)) return;
  PyObject *waited = PyFloat_FromDouble(monotonic_s() - number(GET(call, started_s)));
  PyObject *reply = GET(call, reply);
  PyObject *endpoint = GET(call, endpoint);
  if (controller != Py_None) DO(_note_end_, controller, reply, endpoint, zero, waited);
  else if (!PyErr_Occurred()) PUT(options, end, PyTuple_Pack(4, reply, endpoint, zero, waited));
  Py_XDECREF(waited);
}

/* The options have one flag; the other two conditions can change from call to call. */
static bool needs_reference(PyObject *options, PyObject *payload) {
  if (GET(options, needs_attempts) != Py_False || IS(GET(options, router), redirects)) return true;
  long long bytes_max = integer(GET(GET(options, settings), request_bytes_max));
  return !PyBytes_CheckExact(payload) || PyBytes_GET_SIZE(payload) > bytes_max;
}

/* -- the blocking driver --------------------------------------------------------------------- */

PyObject *run_blocking(PyObject *reference, PyObject *const *arguments, size_t count, PyObject *keywords) {
  if (count != 2 || keywords) return PyObject_Vectorcall(reference, arguments, count, keywords);
  PyObject *options = arguments[0];
  PyObject *payload = arguments[1];
  if (needs_reference(options, payload))
    return PyErr_Occurred() ? NULL : PyObject_Vectorcall(reference, arguments, count, keywords);
  PyObject *started = PyFloat_FromDouble(monotonic_s());
  PyObject *picked = pick_first(options, started);
  PyObject *call = picked ? try_on(picked, options, payload, started, NULL) : NULL;
  PyObject *parse_error = NULL;
  PyObject *response = call ? response_of(options, call, &parse_error) : NULL;
  if (response) note_end(options, call);
  if (PyErr_Occurred()) Py_CLEAR(response);
  if (!response && !PyErr_Occurred()) {
    PyObject *given[] = {options, payload, call ? call : Py_None, parse_error ? parse_error : Py_None};
    response = PyObject_Vectorcall(reference, given, 4, NULL);
  }
  Py_XDECREF(parse_error);
  Py_XDECREF(started);
  Py_XDECREF(picked);
  Py_XDECREF(call);
  return response;
}

/* -- the loop driver ------------------------------------------------------------------------- */

PyObject *init_driver(PyObject *reference, PyObject *const *arguments, size_t count, PyObject *keywords) {
  if (count != 5 || keywords) return PyObject_Vectorcall(reference, arguments, count, keywords);
  PyObject *driver = arguments[0];
  PyObject *unclaimed = PyList_New(1);
  if (unclaimed) PyList_SET_ITEM(unclaimed, 0, Py_NewRef(arguments[4]));
  PUT(driver, unclaimed, unclaimed);
  SET(driver, options, arguments[1]);
  SET(driver, payload, arguments[2]);
  SET(driver, own_loop, arguments[3]);
  PUT(driver, started_s, PyFloat_FromDouble(monotonic_s()));
  SET(driver, attempts, Py_None);
  SET(driver, parse_error, Py_None);
  PUT(driver, running, PyDict_New());
  PUT(driver, pauses, PyTuple_New(0));
  return result_of(Py_None);
}

PyObject *start_driver(PyObject *reference, PyObject *const *arguments, size_t count, PyObject *keywords) {
  if (count != 1 || keywords) return PyObject_Vectorcall(reference, arguments, count, keywords);
  PyObject *driver = arguments[0];
  PyObject *options = GET(driver, options); /* these three slots never change */
  PyObject *payload = GET(driver, payload);
  PyObject *started = GET(driver, started_s);
  bool is_plain = GET(driver, attempts) == Py_None && !needs_reference(options, payload);
  PyObject *picked = is_plain ? pick_first(options, started) : NULL;
  PyObject *call = picked ? try_on(picked, options, payload, started, driver) : NULL;
  bool is_over = call || PyErr_Occurred();
  Py_XDECREF(picked);
  Py_XDECREF(call);
  return is_over ? result_of(Py_None) : PyObject_Vectorcall(reference, arguments, count, keywords);
}

/* As `LoopDriver._finish`. */
static void end_with(PyObject *driver, PyObject *call, PyObject *response) {
  PyObject *unclaimed = GET(driver, unclaimed);
  if (PyErr_Occurred() || PyList_Size(unclaimed) <= 0) return;
  note_end(GET(driver, options), call);
  if (PyErr_Occurred() || PyList_Size(unclaimed) <= 0) return;
  PyObject *on_end = CALL(pop, unclaimed); /* no other thread has run since the check */
  drop(call_function(on_end, response, Py_None));
  Py_XDECREF(on_end);
}

PyObject *end_first_try(PyObject *reference, PyObject *const *arguments, size_t count, PyObject *keywords) {
  if (count != 2 || keywords) return PyObject_Vectorcall(reference, arguments, count, keywords);
  PyObject *driver = arguments[0];
  PyObject *call = arguments[1];
  bool is_awaited = GET(driver, attempts) == Py_None && PyObject_Size(GET(driver, unclaimed)) > 0;
  PyObject *parse_error = NULL;
  PyObject *response = is_awaited ? response_of(GET(driver, options), call, &parse_error) : NULL;
  if (parse_error) PUT(driver, parse_error, parse_error);
  if (!response && !PyErr_Occurred()) return PyObject_Vectorcall(reference, arguments, count, keywords);
  FINALLY(drop(pop(GET(driver, running), call)));
  if (response) end_with(driver, call, response);
  Py_XDECREF(response);
  if (PyErr_Occurred() && PyErr_ExceptionMatches(PyExc_Exception)) {
    PyObject *error = take_exception();
    DO(fail_unexpectedly, driver, error);
    Py_DECREF(error);
  }
  return result_of(Py_None);
}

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

static bool is_text_dict(PyObject *metadata) {
  bool is_text = PyDict_CheckExact(metadata);
  PyObject *key, *value;
  for (Py_ssize_t position = 0; is_text && PyDict_Next(metadata, &position, &key, &value);)
    is_text = PyUnicode_Check(key) && PyUnicode_Check(value);
  return is_text;
}

PyObject *check_metadata(PyObject *reference, PyObject *const *arguments, size_t count, PyObject *keywords) {
  if (count && is_text_dict(arguments[0])) Py_RETURN_NONE;
  return PyObject_Vectorcall(reference, arguments, count, keywords);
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

/* Return the defaults of a method if they are known, and the call inherits nothing from a handler. */
static PyObject *default_options(PyObject *client, PyObject *spec) {
  PyObject *variable = CONSTANT("call.scope", SCOPE);
  PyObject *scope;
  if (PyErr_Occurred() || PyContextVar_Get(variable, NULL, &scope)) return NULL;
  Py_DECREF(scope);
  if (scope != Py_None) return NULL;
  PyObject *kept = ATTRIBUTE(client, _default_options_);
  PyObject *timeout = ATTRIBUTE(client, timeout_s);
  PyObject *options = timeout ? PyDict_GetItemWithError(kept, spec) : NULL;
  bool is_current = options && PyFloat_CheckExact(timeout) && number(GET(options, timeout_s)) == number(timeout);
  options = is_current ? Py_NewRef(options) : NULL;
  Py_XDECREF(kept);
  Py_XDECREF(timeout);
  return options;
}

static bool carries_metadata(PyObject *spec) {
  PyObject *features = GET(spec, features);
  return drop(ATTRIBUTE(features, metadata));
}

/* `ClientBase._call_options_` for a call that does not wait, and has no option but valid metadata. */
PyObject *find_options(PyObject *reference, PyObject *const *arguments, size_t count, PyObject *keywords) {
  bool is_plain = !keywords && (count == 6 || (count == 9 && arguments[6] == Py_False));
  for (size_t index = 2; is_plain && index < 6; index++) is_plain = arguments[index] == Py_None;
  PyObject *metadata = is_plain && count == 9 ? arguments[7] : Py_None;
  if (metadata != Py_None) is_plain = is_text_dict(metadata) && carries_metadata(arguments[1]);
  PyObject *options = is_plain ? default_options(arguments[0], arguments[1]) : NULL;
  if (options && (metadata != Py_None || IS(GET(options, settings), intercepted))) {
    Py_SETREF(options, copy_of(options));
    if (options && metadata != Py_None) PUT(options, metadata, PyDict_Copy(metadata));
    if (PyErr_Occurred()) Py_CLEAR(options);
  }
  return options || PyErr_Occurred() ? options : PyObject_Vectorcall(reference, arguments, count, keywords);
}

PyObject *call_stub_method(PyObject *reference, PyObject *const *arguments, size_t count, PyObject *keywords) {
  PyObject *options = NULL;
  PyObject *payload = NULL;
  PyObject *response = NULL;
  if (count == 2 && !keywords) {
    PyObject *method = arguments[0];
    PyObject *request = arguments[1];
    PyObject *spec = GET(method, _spec_);
    bool is_plain = (PyObject *)Py_TYPE(request) == GET(spec, request_class) && !may_run_a_loop();
    if (is_plain) options = default_options(GET(method, _client_), spec);
    if (options && !IS(GET(options, settings), intercepted)) payload = CALL(SerializeToString, request);
  }
  if (payload) response = call_function(CONSTANT("client.drivers", run_blocking), options, payload);
  else if (forgiven()) response = PyObject_Vectorcall(reference, arguments, count, keywords);
  Py_XDECREF(options);
  Py_XDECREF(payload);
  return response;
}
