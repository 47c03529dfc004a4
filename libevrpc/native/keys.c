/* Gate of server/keys/gate.py, and PerKey and Hold there, for a call that need not wait. */
#include "native.h"

/* Take the lock of a `Slots`; return NULL after an error. The caller keeps the `Slots` alive. */
static Lock *lock_of(PyObject *slots) {
  Lock *lock = checked(GET(slots, lock), &LockType);
  return lock && !PyErr_Occurred() && acquire(lock) ? lock : NULL;
}

static void count_visit(PyObject *slots, Py_ssize_t slot, int step) {
  PyObject *visits = GET(slots, visits);
  PyObject *before = PyErr_Occurred() ? NULL : PyList_GetItem(visits, slot);
  PyObject *after = before ? PyLong_FromLongLong(integer(before) + step) : NULL;
  if (after) PyList_SetItem(visits, slot, after);
}

static PyObject *visit_of(PyObject *call) {
  PyObject *visit = GET(call, visit);
  return PyTuple_CheckExact(visit) && PyTuple_GET_SIZE(visit) == 4 ? visit : NULL;
}

/* -- Gate ------------------------------------------------------------------------------------ */

static Py_ssize_t slot_of_key(PyObject *key) {
  PyObject *data = PyUnicode_CheckExact(key) ? PyUnicode_AsUTF8String(key)
                                             : call_function(CONSTANT("call.keys", bytes_of), key, NULL);
  PyObject *crc = data ? call_function(CONSTANT("server.keys.gate", crc32), data, NULL) : NULL;
  Py_ssize_t slot = crc ? integer(crc) & (integer(CONSTANT("balancing.slots", KEY_SLOTS)) - 1) : 0;
  Py_XDECREF(data);
  Py_XDECREF(crc);
  return slot;
}

PyObject *enter_gate(PyObject *reference, PyObject *const *arguments, size_t count, PyObject *keywords) {
  if (count != 4 || keywords) return PyObject_Vectorcall(reference, arguments, count, keywords);
  PyObject *gate = arguments[0], *call = arguments[1], *key = arguments[2], *line = arguments[3];
  bool has_line = line != Py_None, entered = false;
  PyObject *slots = GET(gate, slots), *workers = GET(gate, workers);
  Py_ssize_t slot = slot_of_key(key);
  if (PyErr_Occurred() && PyErr_ExceptionMatches(PyExc_Exception)) {
    PyErr_Clear(); /* the reference words the error of an invalid key */
    return PyObject_Vectorcall(reference, arguments, count, keywords);
  }
  Lock *lock = lock_of(slots);
  if (!lock) return NULL;
  PyObject *fence = Py_XNewRef(PyList_GetItem(GET(slots, fences), slot));
  if (fence && integer(fence) && !(has_line && PyDict_Contains(workers, line))) {
    PyObject *visit = Py_BuildValue("OOnO", slots, key, slot, fence);
    PyObject *one = PyLong_FromLong(1);
    entered = visit && !(has_line && PyDict_SetItem(workers, line, one));
    if (entered) count_visit(slots, slot, 1), SET(call, visit, visit);
    Py_XDECREF(visit);
    Py_XDECREF(one);
  }
  Py_XDECREF(fence);
  unlock(lock);
  return entered || PyErr_Occurred() ? result_of(Py_None) : PyObject_Vectorcall(reference, arguments, count, keywords);
}

PyObject *leave_gate(PyObject *reference, PyObject *const *arguments, size_t count, PyObject *keywords) {
  if (count != 3 || keywords || GET(arguments[1], controller) != Py_None)
    return PyErr_Occurred() ? NULL : PyObject_Vectorcall(reference, arguments, count, keywords);
  PyObject *gate = arguments[0], *call = arguments[1], *line = arguments[2];
  bool has_line = line != Py_None;
  PyObject *slots = GET(gate, slots), *workers = GET(gate, workers);
  Lock *lock = lock_of(slots);
  if (!lock) return NULL;
  PyObject *used = has_line ? PyDict_GetItemWithError(workers, line) : NULL;
  PyObject *visit = visit_of(call);
  bool leaves = visit && !PyDict_Size(GET(slots, followers)) &&
                (!has_line || (used && integer(used) == 1 && !PyDict_Size(GET(gate, lines))));
  if (leaves) {
    count_visit(slots, integer(PyTuple_GET_ITEM(visit, 2)), -1);
    SET(call, visit, Py_None);
    if (has_line) Py_XDECREF(pop(workers, line));
  }
  unlock(lock);
  return leaves || PyErr_Occurred() ? result_of(Py_None) : PyObject_Vectorcall(reference, arguments, count, keywords);
}

/* -- PerKey and Hold ------------------------------------------------------------------------- */

PyObject *make_hold(PyObject *reference, PyObject *const *arguments, size_t count, PyObject *keywords) {
  PyObject *shared = Py_False, *until = Py_None;
  bool fits = count == 2;
  for (Py_ssize_t index = 0; fits && keywords && index < PyTuple_GET_SIZE(keywords); index++) {
    PyObject *name = PyTuple_GET_ITEM(keywords, index);
    if (PyUnicode_EqualToUTF8(name, "shared")) shared = arguments[2 + index];
    else if ((fits = PyUnicode_EqualToUTF8(name, "until"))) until = arguments[2 + index];
  }
  if (!fits) return PyObject_Vectorcall(reference, arguments, count, keywords);
  PyObject *per_key = arguments[0];
  PyTypeObject *type = checked(GET(per_key, _hold_), &PyType_Type);
  PyObject *hold = type && !PyErr_Occurred() ? type->tp_alloc(type, 0) : NULL;
  SET(hold, per_key, per_key);
  SET(hold, key, arguments[1]);
  SET(hold, shared, shared);
  SET(hold, until, until);
  SET(hold, is_used, Py_False);
  if (PyErr_Occurred()) Py_CLEAR(hold);
  return hold;
}

/* Return the call that the handler serves, or NULL; also if it has a turn to end first. */
static PyObject *call_without_turn(void) {
  PyObject *variable = CONSTANT("call.scope", SCOPE), *scope = NULL;
  if (PyErr_Occurred() || PyContextVar_Get(variable, NULL, &scope) || !scope) return NULL;
  PyObject *call = scope == Py_None ? Py_None : GET(scope, call);
  call = call != Py_None && GET(call, turn) == Py_None ? Py_NewRef(call) : NULL;
  Py_DECREF(scope);
  return call;
}

static bool is_free(PyObject *entry, PyObject *hold, PyObject *call, PyObject *user) {
  PyObject *holders = GET(entry, holders);
  if (IS(entry, busy) || !PyDict_Size(holders)) return !IS(entry, busy);
  return user != call && IS(hold, shared) && IS(entry, is_shared) && !PyDict_Size(GET(entry, waiters)) &&
         !PyDict_Contains(holders, call) && !PyDict_Contains(holders, user);
}

/* Return whether the hold has become a holder; if not, nothing has changed. */
static bool take(PyObject *hold, bool blocks) {
  PyObject *call = IS(hold, is_used) ? NULL : call_without_turn();
  PyObject *method = call ? GET(call, entry) : NULL, *user = NULL;
  PyObject *visit = call && !(blocks && IS(method, is_async)) ? Py_XNewRef(visit_of(call)) : NULL;
  if (visit && PyTuple_GET_ITEM(visit, 1) == GET(hold, key)) {
    PyObject *stream = blocks ? NULL : ATTRIBUTE(call, stream);
    bool has_tasks = stream && (stream != Py_None || GET(hold, until) != Py_None);
    user = has_tasks ? call_function(constant("asyncio", SITE(current_task)), Py_None, NULL) : result_of(call);
    Py_XDECREF(stream);
  }
  PyObject *slots = user ? PyTuple_GET_ITEM(visit, 0) : NULL;
  Lock *lock = user ? lock_of(slots) : NULL;
  PyObject *values = lock ? PyDict_GetItemWithError(GET(slots, values), GET(hold, per_key)) : NULL;
  PyObject *entry = values ? PyDict_GetItemWithError(GET(values, by_key), GET(hold, key)) : NULL;
  bool is_taken = entry && is_free(entry, hold, call, user) && visit_of(call) &&
                  !PyDict_SetItem(GET(entry, holders), user, hold);
  if (is_taken) {
    SET(hold, is_used, Py_True);
    SET(hold, has_watched, Py_False);
    SET(hold, call, call);
    SET(hold, user, user);
    SET(hold, slots, slots);
    SET(hold, entry, entry);
    SET(hold, loads, GET(entry, loads));
    SET(entry, is_shared, GET(hold, shared));
    DO(move_to_end, GET(values, by_key), GET(hold, key));
  }
  if (lock) unlock(lock);
  Py_XDECREF(user);
  Py_XDECREF(visit);
  Py_XDECREF(call);
  return is_taken;
}

PyObject *take_if_free(PyObject *reference, PyObject *const *arguments, size_t count, PyObject *keywords) {
  bool is_taken = count == 2 && !keywords && take(arguments[0], arguments[1] == Py_True);
  if (is_taken || PyErr_Occurred()) return result_of(Py_True);
  return PyObject_Vectorcall(reference, arguments, count, keywords);
}

PyObject *enter_hold(PyObject *reference, PyObject *const *arguments, size_t count, PyObject *keywords) {
  bool is_plain = count == 1 && !keywords && (PyObject *)Py_TYPE(arguments[0]) == CONSTANT("server.keys.holds", Hold) &&
                  GET(arguments[0], until) == Py_None;
  PyObject *entry = is_plain && take(arguments[0], true) ? GET(arguments[0], entry) : NULL;
  if (entry) return result_of(GET(entry, value));
  return PyErr_Occurred() ? NULL : PyObject_Vectorcall(reference, arguments, count, keywords);
}

PyObject *release_hold(PyObject *reference, PyObject *const *arguments, size_t count, PyObject *keywords) {
  if (count != 1 || keywords || GET(arguments[0], entry) == Py_None)
    return PyErr_Occurred() ? NULL : PyObject_Vectorcall(reference, arguments, count, keywords);
  PyObject *hold = arguments[0], *call = GET(hold, call), *entry = GET(hold, entry), *values = GET(entry, values);
  Lock *lock = lock_of(GET(hold, slots));
  if (!lock) return NULL;
  /* A call's turn is always among the holders. */
  bool leaves = GET(call, turn) == hold && GET(hold, earlier) == Py_None && !PyDict_Size(GET(entry, waiters)) &&
                PyDict_Size(GET(values, by_key)) <= integer(GET(values, kept_max));
  if (leaves) {
    Py_XDECREF(pop(GET(entry, holders), GET(hold, user)));
    SET(call, turn, Py_None);
  }
  unlock(lock);
  return leaves || PyErr_Occurred() ? result_of(Py_None) : PyObject_Vectorcall(reference, arguments, count, keywords);
}
