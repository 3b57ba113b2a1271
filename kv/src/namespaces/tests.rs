//! Namespaces against a model.
