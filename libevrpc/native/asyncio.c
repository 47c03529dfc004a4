/* The steps of each awaited call in net/asyncio_bridge.py. */
#include "native.h"

#include <sys/epoll.h>

#define READY_MAX 64

static __thread PyObject *reading; /* the `AsyncioLoop` whose `read_ready` this thread is in */

static void read_socket(PyObject *loop, int fd) {
  PyObject *key = PyLong_FromLong(fd);
  PyObject *reader = key ? PyDict_GetItemWithError(GET(loop, readers), key) : NULL;
  if (reader) DO(on_readable, reader, loop);
  Py_XDECREF(key);
}

/* The GIL is kept, since nothing waits. */
static void read_polled(PyObject *loop) {
  struct epoll_event events[READY_MAX];
  int epoll = PyObject_AsFileDescriptor(GET(loop, epoll));
  int ready = epoll < 0 ? 0 : epoll_wait(epoll, events, READY_MAX, 0);
  if (ready < 0 && errno != EINTR) PyErr_SetFromErrno(PyExc_OSError);
  for (int index = 0; index < ready && !PyErr_Occurred(); index++) read_socket(loop, events[index].data.fd);
}

PyObject *read_ready(PyObject *reference, PyObject *const *arguments, size_t count, PyObject *keywords) {
  if (count != 1 || keywords) return PyObject_Vectorcall(reference, arguments, count, keywords);
  PyObject *loop = arguments[0];
  PyObject *readers = checked(GET(loop, readers), &PyDict_Type);
  PyObject *outer = reading, *reader;
  Py_ssize_t position = 0;
  if (!readers) return NULL;
  reading = loop;
  if (PyDict_GET_SIZE(readers) == 1 && PyDict_Next(readers, &position, NULL, &reader)) DO(on_readable, reader, loop);
  else read_polled(loop);
  reading = outer;
  return result_of(Py_None);
}

PyObject *is_on_loop(PyObject *reference, PyObject *const *arguments, size_t count, PyObject *keywords) {
  if (count == 1 && !keywords && arguments[0] == reading) Py_RETURN_TRUE;
  return PyObject_Vectorcall(reference, arguments, count, keywords);
}

PyObject *find_bridge(PyObject *reference, PyObject *const *arguments, size_t count, PyObject *keywords) {
  PyObject *bridges = CONSTANT("net.asyncio_bridge", BRIDGES);
  PyObject *key = count == 1 && !PyErr_Occurred() ? PyLong_FromVoidPtr(arguments[0]) : NULL;
  PyObject *known = key ? PyDict_GetItemWithError(bridges, key) : NULL;
  PyObject *bridge = known ? PyObject_CallNoArgs(known) : NULL;
  Py_XDECREF(key);
  if (bridge == Py_None) Py_CLEAR(bridge);
  return bridge || PyErr_Occurred() ? bridge : PyObject_Vectorcall(reference, arguments, count, keywords);
}

PyObject *settle_future(PyObject *reference, PyObject *const *arguments, size_t count, PyObject *keywords) {
  PyObject *future = count == 3 && !keywords ? arguments[0] : NULL;
  PyObject *outcome = future ? PyTuple_Pack(2, arguments[1], arguments[2]) : NULL;
  if (outcome) DO(set_result, future, outcome);
  Py_XDECREF(outcome);
  if (outcome && !PyErr_Occurred()) Py_RETURN_NONE;
  if (PyErr_Occurred() && !PyErr_ExceptionMatches(PyExc_Exception)) return NULL;
  PyErr_Clear(); /* the reference meets it again, or finds the future done */
  return PyObject_Vectorcall(reference, arguments, count, keywords);
}
