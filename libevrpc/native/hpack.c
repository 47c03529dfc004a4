/* DecoderCore of protocols/http2/hpack.py, with the Huffman code of huffman.py there.
 *
 * It reads the fields that are valid and usual. `read_field` of the subclass reads the others again
 * from their beginning, and so decides about all errors.
 */
#include "native.h"

#define STATIC_FIELDS 61
#define FIELD_BYTES 32
#define CODE_BITS_MAX 30
#define HUFFMAN_BYTES_MAX 1024 /* a longer string is left to Python, so that the buffer is small */

typedef struct {
  PyObject_HEAD
  PyObject *fields;
  END_OF_OBJECTS;
  long long bytes_max, capacity, used_bytes, decoded_bytes, block_bytes;
} Decoder;

typedef struct {
  const uint8_t *at, *end;
} Input;

/* -- Huffman --------------------------------------------------------------------------------- */

/* The code is canonical, so these describe it: the symbols in order, and their number by length. */
static PER_THREAD uint8_t symbols[256];
static PER_THREAD int symbol_counts[CODE_BITS_MAX + 1];
static PER_THREAD bool has_code;

static bool load_code(void) {
  PyObject *by_length = checked(CONSTANT("protocols.http2.huffman", SYMBOLS_BY_LENGTH), &PyDict_Type);
  size_t loaded = 0;
  for (int length = 1; by_length && length <= CODE_BITS_MAX && !PyErr_Occurred(); length++) {
    PyObject *key = PyLong_FromLong(length);
    PyObject *found = key ? PyDict_GetItemWithError(by_length, key) : NULL;
    Py_XDECREF(key);
    symbol_counts[length] = found && is_bytes(found) ? PyBytes_GET_SIZE(found) : 0;
    for (int index = 0; index < symbol_counts[length] && loaded < sizeof symbols; index++)
      symbols[loaded++] = PyBytes_AS_STRING(found)[index];
  }
  return has_code = loaded == sizeof symbols && !PyErr_Occurred();
}

static PyObject *read_huffman(const uint8_t *data, Py_ssize_t size) {
  char text[HUFFMAN_BYTES_MAX * 8 / 5]; /* the shortest code has five bits */
  Py_ssize_t written = 0;
  /* `code` has `length` bits; the codes of that length begin with `first`, at `place` in `symbols`. */
  uint32_t code = 0, first = 0, place = 0;
  int length = 0;
  if (size > HUFFMAN_BYTES_MAX || !(has_code || load_code())) return NULL;
  for (Py_ssize_t bit = 0; bit < size * 8; bit++) {
    code = code << 1 | (data[bit / 8] >> (7 - bit % 8) & 1);
    uint32_t count = symbol_counts[++length];
    if (code - first < count) {
      text[written++] = symbols[place + code - first];
      code = first = place = length = 0;
    } else if (length == CODE_BITS_MAX) {
      return NULL;
    } else {
      place += count;
      first = (first + count) << 1;
    }
  }
  bool is_padded = length < 8 && code == (1u << length) - 1;
  return is_padded ? PyUnicode_DecodeLatin1(text, written, NULL) : NULL;
}

/* -- fields ---------------------------------------------------------------------------------- */

/* Return an integer of up to four bytes (RFC 7541, 5.1); -1 for any other. */
static Py_ssize_t read_number(Input *input, uint8_t mask) {
  if (input->at == input->end) return -1;
  Py_ssize_t value = *input->at++ & mask;
  if (value < mask) return value;
  for (int shift = 0; shift < 21 && input->at < input->end; shift += 7) {
    uint8_t byte = *input->at++;
    value += (Py_ssize_t)(byte & 0x7F) << shift;
    if (byte < 0x80) return value;
  }
  return -1;
}

static PyObject *read_text(Input *input) {
  bool is_huffman = input->at < input->end && *input->at & 0x80;
  Py_ssize_t size = read_number(input, 0x7F);
  if (size < 0 || size > input->end - input->at) return NULL;
  const uint8_t *data = input->at;
  input->at += size;
  return is_huffman ? read_huffman(data, size) : PyUnicode_DecodeLatin1((const char *)data, size, NULL);
}

/* Return the next field; NULL without an exception if it is left to Python. */
static PyObject *read_usual_field(Decoder *self, Input *input) {
  uint8_t first = *input->at;
  Py_ssize_t index = read_number(input, first & 0x80 ? 0x7F : first & 0x40 ? 0x3F : 0x0F);
  if (index < 0 || index > PyList_GET_SIZE(self->fields)) return NULL;
  PyObject *known = index ? PyList_GET_ITEM(self->fields, index - 1) : NULL;
  if (first & 0x80) return Py_XNewRef(known);
  PyObject *name = known ? Py_XNewRef(PyTuple_GetItem(known, 0)) : read_text(input);
  PyObject *value = name ? read_text(input) : NULL;
  PyObject *field = value ? PyTuple_Pack(2, name, value) : NULL;
  Py_XDECREF(name);
  Py_XDECREF(value);
  return field;
}

/* Go on at the position that Python has returned. */
static void seek(Input *input, PyObject *block, PyObject *position) {
  long long offset = position ? integer(position) : 0;
  input->at = (uint8_t *)PyBytes_AS_STRING(block) + Py_MIN(Py_MAX(offset, 0), PyBytes_GET_SIZE(block));
}

static PyObject *position_of(Input *input, PyObject *block) {
  return PyLong_FromSsize_t(input->at - (uint8_t *)PyBytes_AS_STRING(block));
}

static PyObject *read_field(Decoder *self, Input *input, PyObject *block) {
  Input before = *input;
  PyObject *field = read_usual_field(self, input);
  if (field || PyErr_Occurred()) return field;
  PyObject *position = position_of(&before, block);
  PyObject *found = CALL(read_field, SELF, block, position);
  if (found) field = PySequence_GetItem(found, 0);
  if (field) seek(input, block, PyTuple_GetItem(found, 1));
  Py_XDECREF(position);
  Py_XDECREF(found);
  return field;
}

static void resize(Decoder *self, Input *input, PyObject *block, bool after_field) {
  PyObject *position = position_of(input, block);
  PyObject *next = CALL(resize, SELF, block, position, after_field ? Py_True : Py_False);
  seek(input, block, next);
  Py_XDECREF(position);
  Py_XDECREF(next);
}

static long long size_of(PyObject *field) {
  PyObject *name = PyTuple_GetItem(field, 0);
  PyObject *value = name ? PyTuple_GetItem(field, 1) : NULL;
  return value ? PyUnicode_GetLength(name) + PyUnicode_GetLength(value) + FIELD_BYTES : 0;
}

/* -- DecoderCore ----------------------------------------------------------------------------- */

static PyObject *evict(Decoder *self, PyObject *Py_UNUSED(none)) {
  while (!PyErr_Occurred() && self->used_bytes > self->capacity) {
    PyObject *oldest = CALL(pop, self->fields);
    if (oldest) self->used_bytes -= size_of(oldest);
    Py_XDECREF(oldest);
  }
  return result_of(Py_None);
}

static PyObject *decode(Decoder *self, PyObject *block) {
  PyObject *fields = is_bytes(block) && checked(self->fields, &PyList_Type) ? PyList_New(0) : NULL;
  if (!fields) return NULL;
  Input input = {(uint8_t *)PyBytes_AS_STRING(block), (uint8_t *)PyBytes_AS_STRING(block) + PyBytes_GET_SIZE(block)};
  long long total = 0;
  while (input.at < input.end && total <= self->bytes_max && !PyErr_Occurred()) {
    uint8_t first = *input.at;
    if ((first & 0xE0) == 0x20) {
      resize(self, &input, block, PyList_GET_SIZE(fields));
      continue;
    }
    PyObject *field = read_field(self, &input, block);
    long long size = field && !PyErr_Occurred() && !PyList_Append(fields, field) ? size_of(field) : 0;
    total += size;
    if (size && (first & 0xC0) == 0x40 && !PyList_Insert(self->fields, STATIC_FIELDS, field)) {
      self->used_bytes += size;
      drop(evict(self, NULL));
    }
    Py_XDECREF(field);
  }
  if (total > self->bytes_max) DO(refuse_size, SELF);
  self->decoded_bytes = total;
  self->block_bytes = PyBytes_GET_SIZE(block);
  if (PyErr_Occurred()) Py_CLEAR(fields);
  return fields;
}

static int init(Decoder *self, PyObject *arguments, PyObject *Py_UNUSED(keywords)) {
  PyObject *fields;
  if (!PyArg_ParseTuple(arguments, "O!LL", &PyList_Type, &fields, &self->capacity, &self->bytes_max)) return -1;
  ASSIGN(self->fields, fields);
  return 0;
}

static PyMemberDef Decoder_members[] = {
    FIXED(Decoder, fields),
    VALUE(Decoder, T_LONGLONG, bytes_max),
    VALUE(Decoder, T_LONGLONG, capacity),
    VALUE(Decoder, T_LONGLONG, used_bytes),
    VALUE(Decoder, T_LONGLONG, decoded_bytes),
    VALUE(Decoder, T_LONGLONG, block_bytes),
    {0},
};
static PyMethodDef Decoder_methods[] = {METHOD(decode, decode, METH_O), METHOD(evict, evict, METH_NOARGS), {0}};
DEFINE_TYPE(DecoderCore, Decoder, init);
