/* `Call.__init__`, `Chain.enter` and `Chain.leave` of call/interception.py.
 *
 * The two steps of a chain drive plain generators that yield once. They leave errors, repeats and
 * all other kinds of interceptors to their references.
 */
#include "native.h"

PyObject *init_call(PyObject *reference, PyObject *const *arguments, size_t count, PyObject *keywords) {
  if (count < 7 || count > 8 || keywords) return PyObject_Vectorcall(reference, arguments, count, keywords);
  PyObject *call = arguments[0];
  PyObject *method = arguments[2];
  bool is_repeatable = count == 8 && PyObject_IsTrue(arguments[7]) > 0;
  PyObject *streams = ATTRIBUTE(method, streams);
  if (!streams) return NULL;
  SET(call, side, arguments[1]);
  PUT(call, service, ATTRIBUTE(method, service));
  PUT(call, method, ATTRIBUTE(method, method));
  PUT(call, streams_requests, ATTRIBUTE(streams, requests));
  PUT(call, streams_responses, ATTRIBUTE(streams, responses));
  Py_DECREF(streams);
  SET(call, request, arguments[3]);
  SET(call, metadata, arguments[4]);
  SET(call, deadline_s, arguments[5]);
  SET(call, _holder_, arguments[6]);
  SET(call, answered, Py_False);
  PUT(call, on_request, PyList_New(0));
  PUT(call, on_response, PyList_New(0));
  SET(call, _stored_response_, Py_None);
  PUT(call, _entered_, PyList_New(0));
  SET(call, _repeats_left_, is_repeatable ? CONSTANT("call.interception", REPEATS_MAX) : zero);
  return result_of(Py_None);
}

/* Resume a generator; return true if it has yielded. */
static bool yields(PyObject *generator) {
  PyObject *value = NULL;
  bool has_yielded = PyIter_Send(generator, Py_None, &value) == PYGEN_NEXT;
  Py_XDECREF(value);
  return has_yielded;
}

static bool is_answered(PyObject *call) { return PyObject_IsTrue(GET(call, answered)) > 0; }

PyObject *enter_chain(PyObject *reference, PyObject *const *arguments, size_t count, PyObject *keywords) {
  bool is_plain = count == 2 && !keywords && IS(arguments[0], never_waits);
  PyObject *call = is_plain ? arguments[1] : NULL;
  PyObject *entered = GET(call, _entered_);
  if (!PyList_CheckExact(entered) || PyList_GET_SIZE(entered))
    return PyErr_Occurred() ? NULL : PyObject_Vectorcall(reference, arguments, count, keywords);
  PyObject *chain = arguments[0];
  PyObject *interceptors = Py_NewRef(GET(chain, interceptors));
  Py_INCREF(entered);
  for (Py_ssize_t index = 0; !PyErr_Occurred() && index < PyTuple_Size(interceptors) && !is_answered(call); index++) {
    PyObject *made = call_function(PyTuple_GET_ITEM(interceptors, index), call, NULL);
    if (made && yields(made)) PyList_Append(entered, made);
    else drop(call_function(CONSTANT("call.interception", check_answered), call, NULL));
    Py_XDECREF(made);
  }
  Py_DECREF(entered);
  Py_DECREF(interceptors);
  return BOOL_RESULT(!PyErr_Occurred() && !is_answered(call));
}

/* Let the reference go on with the exception that is set. */
static PyObject *leave_with_error(PyObject *reference, PyObject *chain, PyObject *call, PyObject *check) {
  PyObject *error = take_exception();
  PyObject *again = PyObject_Vectorcall(reference, (PyObject *[]){chain, call, error, check}, 4, NULL);
  Py_DECREF(error);
  return again;
}

PyObject *leave_chain(PyObject *reference, PyObject *const *arguments, size_t count, PyObject *keywords) {
  bool is_plain = (count == 3 || count == 4) && !keywords && arguments[2] == Py_None && IS(arguments[0], never_waits);
  if (!is_plain) return PyErr_Occurred() ? NULL : PyObject_Vectorcall(reference, arguments, count, keywords);
  PyObject *chain = arguments[0];
  PyObject *call = arguments[1];
  PyObject *check = count == 4 ? arguments[3] : Py_None;
  while (!PyErr_Occurred() && PyList_Size(GET(call, _entered_)) > 0) {
    if (check != Py_None) drop(PyObject_CallNoArgs(check));
    if (PyErr_Occurred()) return leave_with_error(reference, chain, call, check);
    PyObject *made = PySequence_GetItem(GET(call, _entered_), -1);
    if (!made) return NULL;
    PyObject *again = yields(made) ? call_function(CONSTANT("call.interception", repeat), call, Py_None) : NULL;
    Py_DECREF(made);
    if (again) return again;
    FINALLY(PySequence_DelItem(GET(call, _entered_), -1));
    if (PyErr_Occurred()) return leave_with_error(reference, chain, call, check);
  }
  return result_of(Py_False);
}
