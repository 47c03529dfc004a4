/* FrameCutter and EncoderCore of protocols/prpc/codec.py; the fields are those of rpc_meta.proto.
 *
 * Beyond their Python counterparts they take metadata, attachments, and brpc's trace ids and
 * request_id. All that is unusual or wrong is left to the general decoder, so no error is made here.
 */
#include "native.h"

#include <endian.h>

#define HEADER_BYTES 12
#define OWN_PREFIX "evrpc-"
#define TYPES_FIELD "evrpc-types"
#define VARINT(field) ((field) << 3)
#define DELIMITED(field) ((field) << 3 | 2)

/* Field numbers of RpcMeta, RpcRequestMeta, RpcResponseMeta and UserField. */
enum {
  REQUEST = 1,
  RESPONSE = 2,
  COMPRESS_TYPE = 3,
  CORRELATION_ID = 4,
  ATTACHMENT_SIZE = 5,
  USER_FIELDS = 9,
  CONTENT_TYPE = 10,
  CHECKSUM_TYPE = 11,
  CHECKSUM_VALUE = 12,
};
enum {
  SERVICE_NAME = 1,
  METHOD_NAME = 2,
  LOG_ID = 3,
  TRACE_ID = 4,
  PARENT_SPAN_ID = 6,
  REQUEST_ID = 7,
  TIMEOUT_MS = 8,
};
enum { ERROR_CODE = 1 };
enum { FIELD_KEY = 1, FIELD_VALUE = 2 };

/* -- reading: each step consumes only a match, so the fields must come in their order ---------- */

typedef struct {
  const uint8_t *at, *end;
} Span;

typedef struct {
  Span names, service, method, types, fields, payload, attachment;
  uint64_t id, log_id, timeout_ms, content_type;
} Frame;

static Py_ssize_t size_of(Span span) { return span.end - span.at; }

static bool take_number(Span *span, uint8_t tag, uint64_t *value) {
  if (!size_of(*span) || *span->at != tag) return false;
  uint64_t sum = 0;
  for (int index = 1; index <= 10 && index < size_of(*span); index++) {
    uint8_t byte = span->at[index];
    sum |= (uint64_t)(byte & 0x7f) << 7 * (index - 1);
    if (byte < 0x80) {
      /* Runtimes differ about numbers that are padded, or have over 64 bits. */
      if ((index > 1 && !byte) || (index == 10 && byte > 1)) return false;
      span->at += index + 1;
      *value = sum;
      return true;
    }
  }
  return false;
}

static bool take_part(Span *span, uint8_t tag, Span *part) {
  Span rest = *span;
  uint64_t length;
  if (!take_number(&rest, tag, &length) || length > (uint64_t)size_of(rest)) return false;
  *part = (Span){rest.at, rest.at + length};
  span->at = part->end;
  return true;
}

/* brpc also writes fields that are zero or empty. */
static void skip_zero(Span *span, uint8_t tag) {
  if (size_of(*span) >= 2 && span->at[0] == tag && !span->at[1]) span->at += 2;
}

/* Take a field of the metadata, unless it is one of our extensions. */
static bool take_field(Span *span, Span *key, Span *value) {
  Span rest = *span, field;
  if (!take_part(&rest, DELIMITED(USER_FIELDS), &field) || !take_part(&field, DELIMITED(FIELD_KEY), key) ||
      !take_part(&field, DELIMITED(FIELD_VALUE), value) || size_of(field))
    return false;
  if (size_of(*key) >= (int)strlen(OWN_PREFIX) && !memcmp(key->at, OWN_PREFIX, strlen(OWN_PREFIX))) return false;
  *span = rest;
  return true;
}

/* Take the one extension that each call of a proxy may have; see `take_types`. */
static void take_types(Span *span, Span *types) {
  Span rest = *span, field, key, value;
  if (take_part(&rest, DELIMITED(USER_FIELDS), &field) && take_part(&field, DELIMITED(FIELD_KEY), &key) &&
      take_part(&field, DELIMITED(FIELD_VALUE), &value) && !size_of(field) && size_of(value) &&
      size_of(key) == strlen(TYPES_FIELD) && !memcmp(key.at, TYPES_FIELD, size_of(key))) {
    *types = value;
    *span = rest;
  }
}

static bool read_request(Span request, Frame *frame) {
  Span ignored;
  uint64_t id;
  frame->names.at = request.at;
  if (!take_part(&request, DELIMITED(SERVICE_NAME), &frame->service) ||
      !take_part(&request, DELIMITED(METHOD_NAME), &frame->method))
    return false;
  frame->names.end = request.at;
  take_number(&request, VARINT(LOG_ID), &frame->log_id);
  for (int field = TRACE_ID; field <= PARENT_SPAN_ID; field++) take_number(&request, VARINT(field), &id);
  take_part(&request, DELIMITED(REQUEST_ID), &ignored);
  take_number(&request, VARINT(TIMEOUT_MS), &frame->timeout_ms);
  return !size_of(request) && frame->timeout_ms <= INT32_MAX && size_of(frame->service) && size_of(frame->method);
}

static bool read_meta(Span meta, bool serves, Frame *frame) {
  Span first, key, value;
  uint64_t attachment_bytes = 0;
  if (!take_part(&meta, DELIMITED(serves ? REQUEST : RESPONSE), &first)) return false;
  if (serves) {
    if (!read_request(first, frame)) return false;
  } else {
    skip_zero(&first, VARINT(ERROR_CODE));
    if (size_of(first)) return false;
  }
  skip_zero(&meta, VARINT(COMPRESS_TYPE));
  if (!take_number(&meta, VARINT(CORRELATION_ID), &frame->id)) return false;
  if (frame->id > INT64_MAX || !(serves || frame->id)) return false;
  take_number(&meta, VARINT(ATTACHMENT_SIZE), &attachment_bytes);
  if (attachment_bytes > (uint64_t)size_of(frame->payload) || attachment_bytes > INT32_MAX) return false;
  frame->attachment = (Span){frame->payload.end - attachment_bytes, frame->payload.end};
  frame->payload.end = frame->attachment.at;
  frame->fields.at = meta.at;
  while (take_field(&meta, &key, &value)) continue;
  frame->fields.end = meta.at;
  if (serves) take_types(&meta, &frame->types);
  take_number(&meta, VARINT(CONTENT_TYPE), &frame->content_type);
  skip_zero(&meta, VARINT(CHECKSUM_TYPE));
  skip_zero(&meta, DELIMITED(CHECKSUM_VALUE));
  return !size_of(meta) && frame->content_type <= INT32_MAX;
}

static int64_t big_endian(const uint8_t *at) { return (int64_t)at[0] << 24 | at[1] << 16 | at[2] << 8 | at[3]; }

/* -- events ---------------------------------------------------------------------------------- */

static PyObject *bytes_of(Span span) { return PyBytes_FromStringAndSize((const char *)span.at, size_of(span)); }

static PyObject *text_of(Span span, const char *errors) {
  return PyErr_Occurred() ? NULL : PyUnicode_DecodeUTF8((const char *)span.at, size_of(span), errors);
}

static PyObject *metadata_of(Span fields) {
  PyObject *metadata = PyDict_New();
  for (Span key, value; metadata && take_field(&fields, &key, &value);) {
    PyObject *name = text_of(key, "replace");
    PyObject *text = text_of(value, "replace");
    if (!text || PyDict_SetItem(metadata, name, text)) Py_CLEAR(metadata);
    Py_XDECREF(name);
    Py_XDECREF(text);
  }
  return metadata;
}

typedef struct {
  PyObject *names, *head;
  uint64_t content_type;
} KnownHead;

#ifdef Py_GIL_DISABLED
static PyMutex heads_mutex;
#define WITH_HEADS(statement) ({ PyMutex_Lock(&heads_mutex); statement; PyMutex_Unlock(&heads_mutex); })
#else
#define WITH_HEADS(statement) statement
#endif

static bool is_head_of(const KnownHead *known, const Frame *frame) {
  Py_ssize_t size = size_of(frame->names);
  return known->names && known->content_type == frame->content_type && PyBytes_GET_SIZE(known->names) == size &&
         !memcmp(PyBytes_AS_STRING(known->names), frame->names.at, size);
}

/* Return the head of a request; NULL without an exception if its names are not UTF-8. All
 * connections share the recent heads, so that an idle one keeps none. */
static PyObject *head_of(const Frame *frame) {
  static KnownHead recent[256];
  Py_ssize_t size = size_of(frame->names);
  uint32_t hash = (uint32_t)frame->content_type;
  for (const uint8_t *at = frame->names.at; at < frame->names.end; at++) hash = hash * 31 + *at;
  KnownHead *known = &recent[hash % Py_ARRAY_LENGTH(recent)];
  PyObject *head;
  WITH_HEADS(head = is_head_of(known, frame) ? Py_NewRef(known->head) : NULL);
  if (head) return head;
  PyObject *kind = CONSTANT("protocols.events", Head);
  PyObject *service = text_of(frame->service, NULL);
  PyObject *method = text_of(frame->method, NULL);
  head = method ? PyObject_CallFunction(kind, "OOK", service, method, frame->content_type) : NULL;
  PyObject *names = head && size <= 1024 ? bytes_of(frame->names) : NULL;
  if (names) {
    KnownHead old, new = {names, Py_NewRef(head), frame->content_type};
    WITH_HEADS((old = *known, *known = new));
    Py_XDECREF(old.names);
    Py_XDECREF(old.head);
  }
  Py_XDECREF(service);
  Py_XDECREF(method);
  if (!head && PyErr_ExceptionMatches(PyExc_UnicodeDecodeError)) PyErr_Clear();
  return head;
}

static PyObject *with_types(PyObject *head, Span types) {
  PyObject *text = text_of(types, "replace");
  PyObject *found = text ? call_function(CONSTANT("protocols.engine", head_with_types), head, text) : NULL;
  Py_XDECREF(text);
  return found;
}

/* Two functions, since each place in the code remembers the slot of one class. */
static void fill_request(PyObject *request, const Frame *frame) {
  PUT(request, correlation_id, PyLong_FromLongLong(frame->id));
  PUT(request, timeout_ms, PyLong_FromLongLong(frame->timeout_ms));
  PUT(request, payload, bytes_of(frame->payload));
  if (frame->log_id) PUT(request, log_id, PyLong_FromLongLong((int64_t)frame->log_id));
  if (size_of(frame->attachment)) PUT(request, attachment, bytes_of(frame->attachment));
  if (size_of(frame->fields)) PUT(request, user_fields, metadata_of(frame->fields));
}

static void fill_reply(PyObject *reply, const Frame *frame) {
  PUT(reply, correlation_id, PyLong_FromLongLong(frame->id));
  PUT(reply, payload, bytes_of(frame->payload));
  if (frame->content_type) PUT(reply, content_type, PyLong_FromLongLong(frame->content_type));
  if (size_of(frame->attachment)) PUT(reply, attachment, bytes_of(frame->attachment));
  if (size_of(frame->fields)) PUT(reply, user_fields, metadata_of(frame->fields));
}

/* -- writing --------------------------------------------------------------------------------- */

static uint8_t *put_number(uint8_t *at, uint8_t tag, uint64_t value) {
  *at++ = tag;
  for (; value >= 0x80; value >>= 7) *at++ = value | 0x80;
  *at++ = value;
  return at;
}

static uint8_t *put_part(uint8_t *at, uint8_t tag, const void *data, size_t size) {
  return mempcpy(put_number(at, tag, size), data, size);
}

static size_t number_bytes(uint64_t value) {
  uint8_t scratch[11];
  return put_number(scratch, 0, value) - scratch;
}

/* Return a frame; its payload is far below 4 GiB. */
static PyObject *frame_of(const uint8_t *meta, const uint8_t *meta_end, PyObject *payload) {
  uint32_t meta_bytes = meta_end - meta;
  uint32_t body_bytes = meta_bytes + PyBytes_GET_SIZE(payload);
  PyObject *frame = PyErr_Occurred() ? NULL : PyBytes_FromStringAndSize(NULL, HEADER_BYTES + (size_t)body_bytes);
  if (!frame) return NULL;
  uint32_t sizes[] = {htobe32(body_bytes), htobe32(meta_bytes)};
  char *at = mempcpy(mempcpy(PyBytes_AS_STRING(frame), "PRPC", 4), sizes, sizeof sizes);
  memcpy(mempcpy(at, meta, meta_bytes), PyBytes_AS_STRING(payload), PyBytes_GET_SIZE(payload));
  return frame;
}

static bool is_short(PyObject *payload) {
  return PyBytes_Check(payload) && PyBytes_GET_SIZE(payload) < integer(CONSTANT("net.pieces", LONG_BYTES));
}

/* -- FrameCutter ----------------------------------------------------------------------------- */

typedef struct {
  PyObject_HEAD
  PyObject *engine;
  END_OF_OBJECTS;
  long long body_bytes_max, meta_bytes_max;
  char serves;
} Cutter;

static int init_cutter(Cutter *self, PyObject *arguments, PyObject *Py_UNUSED(keywords)) {
  PyObject *engine;
  int serves;
  if (!PyArg_ParseTuple(arguments, "pOLL", &serves, &engine, &self->body_bytes_max, &self->meta_bytes_max)) return -1;
  self->serves = serves;
  ASSIGN(self->engine, engine);
  return 0;
}

static PyObject *cut(Cutter *self, PyObject *const *arguments, Py_ssize_t count) {
  if (!takes(count, 3, 3) || !is_bytes(arguments[0])) return NULL;
  const uint8_t *data = (uint8_t *)PyBytes_AS_STRING(arguments[0]);
  Py_ssize_t position = integer(arguments[1]);
  Py_ssize_t end = PyBytes_GET_SIZE(arguments[0]);
  PyObject *events = arguments[2];
  while (position >= 0 && end - position >= HEADER_BYTES) {
    const uint8_t *header = data + position;
    const uint8_t *meta = header + HEADER_BYTES;
    int64_t body_bytes = big_endian(header + 4);
    int64_t meta_bytes = big_endian(header + 8);
    if (memcmp(header, "PRPC", 4) || body_bytes > end - position - HEADER_BYTES) break;
    if (body_bytes > self->body_bytes_max || meta_bytes > body_bytes || meta_bytes > self->meta_bytes_max) break;
    Frame frame = {.payload = {meta + meta_bytes, meta + body_bytes}};
    if (!read_meta((Span){meta, meta + meta_bytes}, self->serves, &frame)) break;
    PyObject *event;
    if (self->serves) {
      PyObject *head = head_of(&frame);
      if (head && size_of(frame.types)) Py_SETREF(head, with_types(head, frame.types));
      if (!head) break;
      event = copy_of(CONSTANT("protocols.prpc.codec", PLAIN_REQUEST));
      PUT(event, head, head);
      SET(event, engine, self->engine);
      if (event) fill_request(event, &frame);
    } else {
      event = copy_of(CONSTANT("protocols.prpc.codec", PLAIN_REPLY));
      if (event) fill_reply(event, &frame);
    }
    if (!PyErr_Occurred()) PyList_Append(events, event);
    Py_XDECREF(event);
    if (PyErr_Occurred()) return NULL;
    position += HEADER_BYTES + body_bytes;
  }
  return PyErr_Occurred() ? NULL : PyLong_FromSsize_t(position);
}

static PyObject *reply_frame(Cutter *Py_UNUSED(self), PyObject *const *arguments, Py_ssize_t count) {
  if (!takes(count, 2, 2)) return NULL;
  PyObject *request = arguments[0];
  PyObject *body = arguments[1];
  if (!is_short(body)) return PyErr_Format(PyExc_ValueError, "the body must be short bytes");
  uint8_t meta[32] = {DELIMITED(RESPONSE), 0};
  uint8_t *at = put_number(meta + 2, VARINT(CORRELATION_ID), integer(GET(request, correlation_id)));
  long long content_type = integer(GET(GET(request, head), content_type));
  if (content_type) at = put_number(at, VARINT(CONTENT_TYPE), content_type);
  return frame_of(meta, at, body);
}

static PyMemberDef Cutter_members[] = {FIXED(Cutter, engine), VALUE(Cutter, T_BOOL, serves), {0}};
static PyMethodDef Cutter_methods[] = {
    METHOD(cut, cut, METH_FASTCALL),
    METHOD(reply_frame, reply_frame, METH_FASTCALL),
    {0},
};
DEFINE_TYPE(FrameCutter, Cutter, init_cutter);

/* -- EncoderCore ----------------------------------------------------------------------------- */

#define META_BYTES 8192 /* a longer meta is left to `encode_in_full` */
#define SPARE_BYTES 64  /* for the tags and numbers of one step */

typedef struct {
  PyObject_HEAD
  PyObject *names;
  END_OF_OBJECTS;
  long long content_type;
} Encoder;

static int init_encoder(Encoder *self, PyObject *arguments, PyObject *Py_UNUSED(keywords)) {
  PyObject *names;
  if (!PyArg_ParseTuple(arguments, "SL", &names, &self->content_type)) return -1;
  ASSIGN(self->names, names);
  return 0;
}

/* Return the end of the metadata; NULL if it is too long, or is not all UTF-8 text. */
static uint8_t *put_metadata(uint8_t *at, const uint8_t *end, PyObject *fields) {
  PyObject *key, *value;
  for (Py_ssize_t position = 0, key_bytes, value_bytes; PyDict_Next(fields, &position, &key, &value);) {
    const char *name = PyUnicode_AsUTF8AndSize(key, &key_bytes);
    const char *text = name ? PyUnicode_AsUTF8AndSize(value, &value_bytes) : NULL;
    if (!text) PyErr_Clear();
    if (!text || key_bytes + value_bytes > end - at - SPARE_BYTES) return NULL;
    size_t field_bytes = number_bytes(key_bytes) + key_bytes + number_bytes(value_bytes) + value_bytes;
    at = put_number(at, DELIMITED(USER_FIELDS), field_bytes);
    at = put_part(put_part(at, DELIMITED(FIELD_KEY), name, key_bytes), DELIMITED(FIELD_VALUE), text, value_bytes);
  }
  return at;
}

static PyObject *encode(Encoder *self, PyObject *const *arguments, Py_ssize_t count) {
  if (!takes(count, 5, 5)) return NULL;
  PyObject *correlation_id = arguments[0];
  PyObject *payload = arguments[1];
  PyObject *timeout = arguments[2];
  PyObject *fields = arguments[3];
  PyObject *extras = arguments[4];
  Py_ssize_t names_bytes = PyBytes_Check(self->names) ? PyBytes_GET_SIZE(self->names) : META_BYTES;
  long long id = integer(correlation_id);
  long long timeout_ms = integer(timeout);
  bool is_plain = extras == Py_None && is_short(payload) && (fields == Py_None || PyDict_CheckExact(fields));
  if (is_plain && names_bytes < META_BYTES - SPARE_BYTES && !PyErr_Occurred()) {
    uint8_t meta[META_BYTES];
    timeout_ms = Py_MIN(timeout_ms, INT32_MAX);
    uint8_t *at = put_number(meta, DELIMITED(REQUEST), names_bytes + number_bytes(timeout_ms));
    at = put_number(mempcpy(at, PyBytes_AS_STRING(self->names), names_bytes), VARINT(TIMEOUT_MS), timeout_ms);
    at = put_number(at, VARINT(CORRELATION_ID), id);
    if (fields != Py_None) {
#ifdef Py_GIL_DISABLED
      PyObject *own = PyDict_Copy(fields); /* another thread of the program may change its dict */
#else
      PyObject *own = Py_NewRef(fields);
#endif
      at = own ? put_metadata(at, meta + META_BYTES, own) : NULL;
      Py_XDECREF(own);
    }
    if (at && self->content_type) at = put_number(at, VARINT(CONTENT_TYPE), self->content_type);
    if (at) return frame_of(meta, at, payload);
  }
  return CALL(encode_in_full, SELF, correlation_id, payload, timeout, fields, extras);
}

static PyMemberDef Encoder_members[] = {{0}};
static PyMethodDef Encoder_methods[] = {METHOD(encode, encode, METH_FASTCALL), {0}};
DEFINE_TYPE(EncoderCore, Encoder, init_encoder);
