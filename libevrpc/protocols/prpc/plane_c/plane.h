/* The data plane: usual PRPC frames in C. The Python path is the reference, and takes all others.
 *
 * No state of a connection is kept here. This code reads and writes the attributes of the Python
 * objects, so either path can go on after any frame. It relies on the GIL: between two calls of
 * Python code no other thread changes them.
 */
#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <stdbool.h>
#include <stdint.h>

#pragma GCC visibility push(hidden)

#define HEADER_BYTES 12
#define READ_BYTES_MAX (32 * 1024) /* READ_CHUNK_BYTES_MAX of transport.py */

/* Every attribute that is used; N(name) is its interned string. */
#define NAMES(X) \
  X(SerializeToString) X(_answer) X(_chunk_bytes) X(_closed) X(_complete) X(_corked) \
  X(_decoder) X(_futures) X(_hand_over) X(_idle) X(_jobs) X(_last_read_s) X(_pass_on) X(_pending) \
  X(_note_slow) X(_queue) X(_read_until_done) X(_reader) X(_reader_lock) X(_send) X(_send_lock) \
  X(_size) X(_take) X(_threads) X(_transport) X(_waiters) X(_warn_slow) X(acquire) X(attachment) X(batch) \
  X(bytes_out) X(call) X(calls) X(compress_type) X(content_type) X(correlation_id) X(deadline_s) \
  X(decode) X(done) X(down) X(due_s) X(encode) X(error_code) X(error_text) X(fast) X(going_away) \
  X(in_flight) X(last_read_s) X(lent) X(mean_s) X(measured) X(message_received) X(methods) \
  X(mid_message) X(now_s) X(offset) X(on_done) X(payload) X(release) X(reply) X(routes) X(run) \
  X(stage) X(stopping) X(unsent_bytes) X(user_fields) X(usual)
#define N(name) name_##name
#define DECLARE(name) extern PyObject *N(name);
NAMES(DECLARE)

/* These do nothing, and return zero, while an exception is set: a sequence of them needs one check
 * at its end. `set_new` takes over the reference to `value`. */
PyObject *get(PyObject *object, PyObject *name);
bool is_true(PyObject *object, PyObject *name);
double number_of(PyObject *object, PyObject *name);
Py_ssize_t length_of(PyObject *object, PyObject *name);
void set(PyObject *object, PyObject *name, PyObject *value);
void set_new(PyObject *object, PyObject *name, PyObject *value);
void add_to(PyObject *object, PyObject *name, long long amount);
bool call_method(PyObject *name, PyObject *const *self_and_arguments, size_t count);
#define CALL(name, ...) \
  call_method(N(name), (PyObject *[]){__VA_ARGS__}, sizeof((PyObject *[]){__VA_ARGS__}) / sizeof(void *))

double monotonic_s(void);

typedef struct {
  const uint8_t *at, *end;
} Span;

static inline Py_ssize_t size_of(Span span) { return span.end - span.at; }
PyObject *bytes_of(Span span);

typedef struct {
  Span meta, payload;
  Span names; /* of a request: the encoded fields with service and method */
  Span id_bytes, type_bytes; /* as they were sent; a reply repeats them */
  uint64_t id, timeout_ms, content_type;
} Frame;

/* Return true if `data` begins with a whole usual frame of at most `body_bytes_max`. */
bool cut_request(Span data, Py_ssize_t body_bytes_max, Frame *frame);
bool cut_reply(Span data, Py_ssize_t body_bytes_max, Frame *frame);

/* Return the send lock of a transport, acquired, if it can send at once; else NULL. */
PyObject *lock_idle(PyObject *transport);
/* Send as `Transport.send` does, then release and drop that lock. */
void send_and_unlock(PyObject *transport, PyObject *lock, int fd, Span data);

extern PyTypeObject PollerType, ReaderType;

#pragma GCC visibility pop
