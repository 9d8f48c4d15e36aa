"""Operations on a running driver: joining, membership changes, leadership transfer and status."""
