/* `AsyncioHandover.turn`, and the two steps of `CoroutineRunner` for each call; see server/executors/. */
#include "native.h"

/* Make a turn as the owner of the loop, and leave it. */
static void make_turn(PyObject *handover, Poller *poller) {
  PyObject *threads = CONSTANT("net.eventloop", LOOP_THREADS);
  PyObject *thread = PyErr_Occurred() ? NULL : PyLong_FromUnsignedLong(poller->owner);
  if (thread) PyDict_SetItem(threads, thread, (PyObject *)poller);
  Py_XDECREF(thread);
  DO(poll, (PyObject *)poller, zero, Py_True);
  poller->sleeping = true;
  if (poller->interrupted || poller->now_s >= number(GET(handover, full_turn_s))) DO(finish_turn, handover);
  else PUT(handover, ticket, CALL(leave, (PyObject *)poller));
}

static void start_calls(PyObject *handover) {
  PyObject *calls = Py_NewRef(GET(handover, calls));
  if (PyList_Size(calls) == 1 && !PyObject_Size(GET(handover, corked))) {
    PUT(handover, calls, PyList_New(0));
    DO(start_tasks, GET(handover, runner), calls);
  } else if (!PyErr_Occurred() && PyList_GET_SIZE(calls)) {
    DO(start_calls, handover);
  }
  Py_DECREF(calls);
}

PyObject *turn_on_asyncio(PyObject *reference, PyObject *const *arguments, size_t count, PyObject *keywords) {
  if (count != 1 || keywords) return PyObject_Vectorcall(reference, arguments, count, keywords);
  PyObject *handover = arguments[0];
  Poller *poller = checked(GET(handover, poller), &PollerType); /* this slot never changes */
  if (!poller || !DO(claim, (PyObject *)poller, GET(handover, ticket))) return result_of(Py_None);
  make_turn(handover, poller);
  if (PyErr_Occurred()) FINALLY(DO(abandon_turn, handover); start_calls(handover));
  else start_calls(handover);
  return result_of(Py_None);
}

static void start_task(PyObject *runner, PyObject *call, PyObject *keywords) {
  PyObject *cancel = ATTRIBUTE(runner, cancel);
  PUT(call, on_cancel, cancel);
  PyObject *context = CALL(copy, GET(GET(call, owner), context));
  PyObject *create_task = ATTRIBUTE(GET(runner, loop), create_task);
  PyObject *coroutine = CALL(run_async, call);
  PyObject *task = coroutine ? PyObject_Vectorcall(create_task, (PyObject *[]){coroutine, context}, 1, keywords) : NULL;
  if (task) PyDict_SetItem(GET(runner, tasks), call, task);
  Py_XDECREF(context);
  Py_XDECREF(create_task);
  Py_XDECREF(coroutine);
  Py_XDECREF(task);
}

PyObject *start_tasks(PyObject *reference, PyObject *const *arguments, size_t count, PyObject *keywords) {
  static PyObject *context_keyword;
  if (count != 2 || keywords || !PyList_CheckExact(arguments[1]))
    return PyObject_Vectorcall(reference, arguments, count, keywords);
  PyObject *runner = arguments[0];
  PyObject *calls = arguments[1];
  if (!context_keyword) context_keyword = Py_BuildValue("(N)", PyUnicode_InternFromString("context"));
  for (Py_ssize_t index = 0; index < PyList_GET_SIZE(calls) && !PyErr_Occurred(); index++)
    start_task(runner, PyList_GET_ITEM(calls, index), context_keyword);
  if (PyErr_Occurred()) {
    PyObject *error = take_exception();
    DO(fail_start, runner, calls, error);
    Py_DECREF(error);
  }
  PyObject *after = ATTRIBUTE(runner, after_first_steps);
  DO(call_soon, GET(runner, loop), after, calls);
  Py_XDECREF(after);
  return result_of(Py_None);
}

/* It forgets the task of a single call that has run and is done. */
PyObject *after_first_steps(PyObject *reference, PyObject *const *arguments, size_t count, PyObject *keywords) {
  bool is_single = count == 2 && !keywords && PyList_CheckExact(arguments[1]) && PyList_GET_SIZE(arguments[1]) == 1;
  PyObject *runner = is_single ? arguments[0] : NULL;
  PyObject *call = is_single ? PyList_GET_ITEM(arguments[1], 0) : NULL;
  PyObject *started = call ? ATTRIBUTE(call, started_s) : NULL;
  PyObject *task = started && number(started) ? PyDict_GetItemWithError(GET(runner, tasks), call) : NULL;
  Py_XDECREF(started);
  if (task && DO(done, task)) drop(pop(GET(runner, tasks), call));
  else if (!PyErr_Occurred()) return PyObject_Vectorcall(reference, arguments, count, keywords);
  return result_of(Py_None);
}
