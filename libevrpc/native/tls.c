/* `TlsSocket.send` and `recv` of net/tls.py, for one whole record. The rest is left to Python. */
#include "native.h"

#include <sys/socket.h>

#define RECORD_BYTES (16 * 1024)
#define RECORD_HEADER_BYTES 5 /* type, version, length: RFC 8446, 5.1 */

/* Return the lock, acquired; NULL with an exception. */
static Lock *locked(PyObject *object) {
  Lock *lock = PyErr_Occurred() ? NULL : checked(object, &LockType);
  return lock && acquire(lock) ? lock : NULL; /* the socket keeps its locks */
}

static int descriptor_of(PyObject *sock) {
  PyObject *number = CALL(fileno, sock);
  int fd = number ? integer(number) : -1;
  Py_XDECREF(number);
  return fd;
}

/* Return how many of the `size` bytes count as sent. Under `order_lock`. */
static PyObject *send_records(PyObject *sock, PyObject *records, Py_ssize_t size) {
  int fd = descriptor_of(sock);
  if (PyErr_Occurred() || !is_bytes(records)) return NULL;
  Py_ssize_t length = PyBytes_GET_SIZE(records), sent = send(fd, PyBytes_AS_STRING(records), length, MSG_NOSIGNAL);
  if (sent == length) return PyLong_FromSsize_t(size);
  if (sent < 0 && errno != EAGAIN) return PyErr_SetFromErrno(PyExc_OSError);
  PUT(sock, records, PySequence_GetSlice(records, Py_MAX(sent, 0), length));
  PUT(sock, owed, PyLong_FromLong(1));
  return PyErr_Occurred() ? NULL : PyLong_FromSsize_t(size - 1);
}

PyObject *send_by_tls(PyObject *reference, PyObject *const *arguments, size_t count, PyObject *keywords) {
  PyObject *sock = count == 2 && !keywords ? arguments[0] : NULL, *result = NULL;
  Py_ssize_t size = sock && PyBytes_CheckExact(arguments[1]) ? PyBytes_GET_SIZE(arguments[1]) : 0;
  Lock *order = size && size <= RECORD_BYTES && !IS(sock, plaintext) ? locked(GET(sock, order_lock)) : NULL;
  bool is_free = order && GET(sock, owed) == zero && !PyObject_Size(GET(sock, records));
  Lock *lock = is_free ? locked(GET(sock, tls_lock)) : NULL;
  if (lock) {
    DO(write, GET(sock, cipher), arguments[1]); /* OpenSSL writes a record whole or not at all */
    PyObject *records = CALL(read, GET(sock, outgoing));
    unlock(lock);
    if (records) result = send_records(sock, records, size);
    Py_XDECREF(records);
  }
  if (order) unlock(order);
  return result || PyErr_Occurred() ? result : PyObject_Vectorcall(reference, arguments, count, keywords);
}

static PyObject *decrypt_record(PyObject *sock, PyObject *record) {
  /* Its plaintext is shorter, and a short buffer is cheaper. */
  PyObject *size = PyLong_FromSsize_t(PyBytes_GET_SIZE(record)), *plain = NULL;
  PyObject *wants_more = constant("ssl", SITE(SSLWantReadError)), *failure = constant("ssl", SITE(SSLError));
  PyObject *closed = constant("ssl", SITE(SSLZeroReturnError));
  Lock *lock = locked(GET(sock, tls_lock));
  if (lock) {
    DO(write, GET(sock, incoming), record);
    plain = CALL(read, GET(sock, cipher), size);
    unlock(lock);
  }
  Py_XDECREF(size);
  if (!plain && PyErr_ExceptionMatches(wants_more)) { /* such as a session ticket */
    PyErr_Clear();
  } else if (!plain && PyErr_ExceptionMatches(closed)) {
    PyErr_Clear();
    plain = PyBytes_FromString("");
  } else if (!plain && PyErr_ExceptionMatches(failure)) {
    PyObject *error = take_exception();
    plain = CALL(fail, sock, error);
    Py_DECREF(error);
  }
  return plain;
}

PyObject *receive_by_tls(PyObject *reference, PyObject *const *arguments, size_t count, PyObject *keywords) {
  static uint8_t buffer[RECORD_BYTES]; /* the GIL covers it */
  PyObject *sock = count == 2 && !keywords ? arguments[0] : NULL, *plain = NULL;
  if (IS(sock, at_record) && integer(arguments[1]) <= RECORD_BYTES) {
    int fd = descriptor_of(sock);
    if (PyErr_Occurred()) return NULL;
    ssize_t got = recv(fd, buffer, sizeof buffer, 0);
    if (got < 0 && errno != EAGAIN) return PyErr_SetFromErrno(PyExc_OSError);
    bool is_record = got > RECORD_HEADER_BYTES && got == RECORD_HEADER_BYTES + (buffer[3] << 8 | buffer[4]);
    PyObject *data = got > 0 ? PyBytes_FromStringAndSize((char *)buffer, got) : NULL;
    if (data) plain = is_record ? decrypt_record(sock, data) : CALL(decrypt, sock, data);
    if (plain && !is_record && !PyObject_IsTrue(plain)) Py_CLEAR(plain); /* a part of a record */
    Py_XDECREF(data);
  }
  return plain || PyErr_Occurred() ? plain : PyObject_Vectorcall(reference, arguments, count, keywords);
}
