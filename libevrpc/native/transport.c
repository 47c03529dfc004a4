/* TransportCore of net/transport.py, and `allocate` of encoding/buffers.py.
 *
 * Short reads and writes keep the GIL: the socket does not block, and giving the GIL up costs more
 * than they do. Long ones, and those through a filter, use the methods of the socket.
 */
#include "native.h"

#include <sys/socket.h>

#define SHORT_BYTES (32 * 1024)

typedef struct {
  PyObject_HEAD
  PyObject *sock, *owner, *send_lock, *held;
  END_OF_OBJECTS;
  long long bytes_out, unsent_bytes, unsent_bytes_max, chunk_bytes, missing_bytes;
  int fd;
  char closed, corked;
} Transport;

static int init(Transport *self, PyObject *arguments, PyObject *Py_UNUSED(keywords)) {
  PyObject *sock, *lock;
  self->fd = -1;
  if (!PyArg_ParseTuple(arguments, "OOL", &sock, &lock, &self->unsent_bytes_max)) return -1;
  ASSIGN(self->sock, sock);
  ASSIGN(self->send_lock, lock);
  return KEEP(self->held, PyList_New(0)) ? 0 : -1;
}

/* Return the number of bytes that the kernel has taken, or -1 with an exception. */
static Py_ssize_t write_to(Transport *self, PyObject *data) {
  if (self->fd >= 0 && PyBytes_GET_SIZE(data) <= SHORT_BYTES) {
    ssize_t sent = send(self->fd, PyBytes_AS_STRING(data), PyBytes_GET_SIZE(data), MSG_NOSIGNAL);
    if (sent < 0) PyErr_SetFromErrno(PyExc_OSError);
    return sent;
  }
  PyObject *sent = CALL(send, self->sock, data);
  Py_ssize_t count = sent ? integer(sent) : -1;
  Py_XDECREF(sent);
  return count;
}

static bool write_now(Transport *self, PyObject *data) {
  Py_ssize_t sent = write_to(self, data);
  if (sent < 0 && !PyErr_ExceptionMatches(PyExc_OSError)) return false;
  if (sent > 0) self->bytes_out += sent;
  if (sent == PyBytes_GET_SIZE(data)) return true;
  PyObject *error = take_exception(), *count = PyLong_FromSsize_t(Py_MAX(sent, 0));
  bool accepted = DO(send_later, SELF, data, count, error);
  Py_DECREF(error);
  Py_XDECREF(count);
  return accepted;
}

static bool send_held(Transport *self) {
  PyObject *nothing = PyBytes_FromString("");
  PyObject *data = PyList_Size(self->held) == 1 ? Py_NewRef(PyList_GET_ITEM(self->held, 0)) : CALL(join, nothing, self->held);
  bool accepted = !PyErr_Occurred() && is_bytes(data) && !PyList_SetSlice(self->held, 0, PY_SSIZE_T_MAX, NULL);
  if (accepted) self->unsent_bytes -= PyBytes_GET_SIZE(data);
  if (accepted) accepted = self->unsent_bytes ? DO(send_later, SELF, data, zero, Py_None) : write_now(self, data);
  Py_XDECREF(nothing);
  Py_XDECREF(data);
  return accepted;
}

static bool send_locked(Transport *self, PyObject *data, PyObject *sender, PyObject *spare) {
  if (self->closed) return false;
  if (self->corked && PyList_Size(self->held) >= integer(CONSTANT("net.transport", HELD_FRAMES_MAX)) && !send_held(self))
    return false;
  if (!PyBytes_Check(data) || (self->unsent_bytes && !self->corked)) return DO(send_behind, SELF, data, sender, spare);
  long long size = PyBytes_GET_SIZE(data), unsent = self->unsent_bytes + size;
  if (self->corked && (unsent > integer(CONSTANT("net.pieces", LONG_BYTES)) || unsent > self->unsent_bytes_max))
    return DO(send_behind, SELF, data, sender, spare);
  if (sender != Py_None) PUT(sender, offset, PyLong_FromLongLong(self->bytes_out + self->unsent_bytes));
  if (PyErr_Occurred()) return false;
  if (self->corked) {
    if (!PyList_Append(self->held, data)) self->unsent_bytes = unsent;
    return true;
  }
  return write_now(self, data);
}

static PyObject *send_held_method(Transport *self, PyObject *Py_UNUSED(none)) { return BOOL_RESULT(send_held(self)); }

static PyObject *uncork(Transport *self, PyObject *Py_UNUSED(none)) {
  Lock *lock = checked(self->send_lock, &LockType);
  if (!lock) return NULL;
  Py_INCREF(lock);
  if (acquire(lock)) {
    self->corked = false;
    if (PyList_Size(self->held) > 0) send_held(self);
    unlock(lock);
  }
  Py_DECREF(lock);
  return result_of(Py_None);
}

static PyObject *send_method(Transport *self, PyObject *const *arguments, Py_ssize_t count) {
  if (!takes(count, 1, 3)) return NULL;
  Lock *lock = checked(self->send_lock, &LockType);
  if (!lock) return NULL;
  Py_INCREF(lock);
  bool accepted = false;
  if (acquire(lock)) {
    accepted = send_locked(self, arguments[0], count > 1 ? arguments[1] : Py_None, count > 2 ? arguments[2] : zero);
    unlock(lock);
  }
  Py_DECREF(lock);
  return BOOL_RESULT(accepted);
}

static PyObject *read_from(Transport *self, long long size) {
  if (self->fd >= 0 && 0 < size && size <= SHORT_BYTES) {
    static char buffer[SHORT_BYTES]; /* the GIL covers it */
    ssize_t got = recv(self->fd, buffer, size, 0);
    if (got >= 0) return PyBytes_FromStringAndSize(buffer, got);
    return errno == EAGAIN ? Py_NewRef(Py_None) : PyErr_SetFromErrno(PyExc_OSError);
  }
  PyObject *asked = PyLong_FromLongLong(size), *data = CALL(recv, self->sock, asked);
  Py_XDECREF(asked);
  if (data && !is_bytes(data)) Py_CLEAR(data);
  return data;
}

static PyObject *receive(Transport *self, PyObject *Py_UNUSED(none)) {
  if (self->missing_bytes) return CALL(receive_missing, SELF);
  PyObject *data = read_from(self, self->chunk_bytes);
  if (!data && PyErr_ExceptionMatches(PyExc_OSError)) {
    PyObject *error = take_exception();
    data = CALL(on_read_error, SELF, error);
    Py_DECREF(error);
  } else if (data && data != Py_None && PyBytes_GET_SIZE(data) >= self->chunk_bytes) {
    DO(grow_chunks, SELF);
    if (PyErr_Occurred()) Py_CLEAR(data);
  }
  return data;
}

static PyObject *on_readable(Transport *self, PyObject *Py_UNUSED(none)) {
  long long asked_bytes = self->missing_bytes ? self->missing_bytes : self->chunk_bytes;
  PyObject *data = receive(self, NULL);
  Py_ssize_t size = data && PyBytes_Check(data) ? PyBytes_GET_SIZE(data) : 0;
  if (size && size < integer(CONSTANT("net.transport", PACED_BYTES))) {
    DO(on_bytes, self->owner, data);
  } else if (data && data != Py_None) {
    PyObject *asked = PyLong_FromLongLong(asked_bytes);
    DO(read_on, SELF, data, asked);
    Py_XDECREF(asked);
  }
  Py_XDECREF(data);
  if (PyErr_Occurred()) FINALLY(DO(close, SELF, CONSTANT("net.transport", UNHANDLED)));
  return result_of(Py_None);
}

static PyMemberDef Transport_members[] = {
    OBJECT(Transport, sock),
    OBJECT(Transport, owner),
    OBJECT(Transport, send_lock),
    FIXED(Transport, held),
    VALUE(Transport, T_LONGLONG, bytes_out),
    VALUE(Transport, T_LONGLONG, unsent_bytes),
    VALUE(Transport, T_LONGLONG, unsent_bytes_max),
    VALUE(Transport, T_LONGLONG, chunk_bytes),
    VALUE(Transport, T_LONGLONG, missing_bytes),
    VALUE(Transport, T_INT, fd),
    VALUE(Transport, T_BOOL, closed),
    VALUE(Transport, T_BOOL, corked),
    {0},
};
static PyMethodDef Transport_methods[] = {
    METHOD(send, send_method, METH_FASTCALL),
    METHOD(uncork, uncork, METH_NOARGS),
    METHOD(send_held, send_held_method, METH_NOARGS),
    METHOD(receive, receive, METH_NOARGS),
    METHOD(on_readable, on_readable, METH_NOARGS),
    {0},
};
DEFINE_TYPE(TransportCore, Transport, init);

PyObject *allocate(PyObject *reference, PyObject *const *arguments, size_t count, PyObject *keywords) {
  if (count != 2 || keywords) return PyObject_Vectorcall(reference, arguments, count, keywords);
  long long size = integer(arguments[0]);
  if (PyErr_Occurred()) return NULL;
  return arguments[1] == Py_True ? PyByteArray_FromStringAndSize(NULL, size) : PyBytes_FromStringAndSize(NULL, size);
}
